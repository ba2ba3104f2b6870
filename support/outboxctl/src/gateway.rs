//! Reads the charges of a payment gateway. docs/gateway.md is the contract.

use std::time::Duration;

use reqwest::{StatusCode, Url};
use serde::Deserialize;
use uuid::Uuid;

use crate::error::{OperatorError, SettingError};

/// The maximum wait for one page.
const PAGE_WITHIN: Duration = Duration::from_secs(30);

/// A payment gateway that may list its charges.
#[derive(Debug, Clone)]
pub struct PaymentGateway {
    client: reqwest::Client,
    charges: Url,
}

/// A charge as the gateway lists it.
#[derive(Debug, Deserialize)]
pub(crate) struct ListedCharge {
    pub(crate) id: String,
    pub(crate) payment_id: Uuid,
    pub(crate) order_id: Uuid,
    pub(crate) amount: i64,
    pub(crate) currency: String,
    /// `captured` or `refunded`.
    pub(crate) status: String,
}

#[derive(Deserialize)]
struct Page {
    charges: Vec<ListedCharge>,
    next: Option<String>,
}

impl PaymentGateway {
    /// The gateway at `url`. `setting` is the name of the URL in error messages.
    ///
    /// # Errors
    /// [`SettingError`] if the URL cannot be used.
    pub fn new(setting: &str, url: &str) -> Result<Self, SettingError> {
        let refuse = |reason: String| SettingError(format!("{setting}: {reason}"));
        let mut charges = Url::parse(url).map_err(|error| refuse(error.to_string()))?;
        if !matches!(charges.scheme(), "http" | "https") {
            return Err(refuse("must begin with http:// or https://".to_owned()));
        }
        let path = format!("{}/charges", charges.path().trim_end_matches('/'));
        charges.set_path(&path);
        // The TLS of database and broker uses the same provider. A second call changes nothing.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = reqwest::Client::builder().timeout(PAGE_WITHIN).redirect(reqwest::redirect::Policy::none());
        Ok(Self { client: client.build().map_err(|error| refuse(error.to_string()))?, charges })
    }

    /// All charges that took money; `None` if the gateway does not list them.
    pub(crate) async fn charges(&self) -> Result<Option<Vec<ListedCharge>>, OperatorError> {
        let mut charges = Vec::new();
        let mut after: Option<String> = None;
        loop {
            let mut url = self.charges.clone();
            if let Some(after) = &after {
                url.query_pairs_mut().append_pair("after", after);
            }
            let answer = self.client.get(url).send().await.map_err(without_url)?;
            if matches!(
                answer.status(),
                StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED
            ) {
                return Ok(None);
            }
            let page: Page = answer.error_for_status().map_err(without_url)?.json().await.map_err(without_url)?;
            charges.extend(page.charges);
            match page.next {
                // A gateway that repeats itself would never end.
                Some(next) if after.as_ref() != Some(&next) => after = Some(next),
                _ => return Ok(Some(charges)),
            }
        }
    }
}

/// The URL may hold a secret.
fn without_url(error: reqwest::Error) -> OperatorError {
    OperatorError::Gateway(error.without_url())
}
