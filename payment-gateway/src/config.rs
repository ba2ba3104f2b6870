//! The settings of a provider.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use aws_lc_rs::digest::{SHA256, digest};

use crate::Gateway;

/// The value of `PAYMENT_GATEWAY_URL` that selects the built-in sandbox.
pub const SANDBOX: &str = "sandbox";

pub(crate) const URL_SETTING: &str = "PAYMENT_GATEWAY_URL";
pub(crate) const API_KEY_SETTING: &str = "GATEWAY_API_KEY";

/// How to reach a provider. The URL and the secrets may have the form `file:PATH`. The service
/// reads such a file for each attempt, so you can replace a secret without a restart.
#[derive(Clone)]
pub struct GatewayConfig {
    /// The provider's URL, such as `stripe+https://api.stripe.com`, or the word `sandbox`. The
    /// scheme selects the provider.
    pub url: String,
    /// The API key.
    pub api_key: Option<String>,
    /// The secret with which the provider signs its webhooks. Get it with
    /// [`read_webhook_secret`](Self::read_webhook_secret).
    pub webhook_secret: Option<String>,
    /// Timeout of each HTTP request to the provider.
    pub timeout: Duration,
    /// The names and values that `own_setting` has returned.
    own: Arc<Mutex<Vec<(String, String)>>>,
}

impl GatewayConfig {
    /// Returns settings without a secret for webhooks, and with a timeout of 30 seconds.
    pub fn new(url: &str, api_key: Option<&str>) -> Self {
        Self {
            url: url.to_owned(),
            api_key: api_key.map(str::to_owned),
            webhook_secret: None,
            timeout: Duration::from_secs(30),
            own: Arc::default(),
        }
    }

    /// Returns these settings with the URL and the API key that their files have now, which is how
    /// a provider gets them. Fails if a file cannot be read.
    pub fn read_files(&self) -> io::Result<Self> {
        Ok(Self {
            url: secret(URL_SETTING, &self.url)?,
            api_key: optional_secret(API_KEY_SETTING, self.api_key.as_deref())?,
            own: Arc::default(),
            ..self.clone()
        })
    }

    /// Reads an environment variable that only your provider needs. If it has the form `file:PATH`,
    /// the service creates the provider again whenever that file changes. Fails if the variable is
    /// missing or empty, or if its file cannot be read.
    pub fn own_setting(&self, name: &str) -> io::Result<String> {
        let value = read_variable(name)?;
        self.own().push((name.to_owned(), value.clone()));
        Ok(value)
    }

    /// Returns true if a provider that was created with `earlier` has the values that the files of
    /// these settings have now. Fails if a file cannot be read.
    pub fn is_unchanged_since(&self, earlier: &Self) -> io::Result<bool> {
        for (name, value) in earlier.own().iter() {
            if read_variable(name)? != *value {
                return Ok(false);
            }
        }
        let now = self.read_files()?;
        Ok(now.url == earlier.url && now.api_key == earlier.api_key)
    }

    fn own(&self) -> MutexGuard<'_, Vec<(String, String)>> {
        self.own.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the present value of `GATEWAY_WEBHOOK_SECRET`. Fails if its file cannot be read.
    pub fn read_webhook_secret(&self) -> io::Result<Option<String>> {
        optional_secret("GATEWAY_WEBHOOK_SECRET", self.webhook_secret.as_deref())
    }

    /// Identifies these settings and the [account](Gateway::account) of their `gateway`, without
    /// revealing them. Databases store this value, so its computation must never change.
    pub fn fingerprint(&self, gateway: &dyn Gateway) -> String {
        if self.url == SANDBOX {
            return SANDBOX.to_owned();
        }
        let mut values = vec![&*self.url, self.api_key.as_deref().unwrap_or_default()];
        values.extend(gateway.account());
        hex::encode(digest(&SHA256, values.join("\n").as_bytes()))
    }
}

/// Leaves the secrets out, and the URL, which may contain one.
impl fmt::Debug for GatewayConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GatewayConfig")
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

/// Returns the error for a setting that cannot be used.
pub(crate) fn invalid(setting: &str, problem: impl fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("{setting}: {problem}"))
}

/// Reads `value`, or the file of `file:PATH`, without the newline or the byte order mark of an editor.
fn secret(setting: &str, value: &str) -> io::Result<String> {
    let is_padding = |c: char| c.is_whitespace() || c == '\u{feff}';
    let text = match value.trim_matches(is_padding).strip_prefix("file:") {
        Some(path) => std::fs::read_to_string(path)
            .map_err(|error| invalid(setting, format!("{path}: {error}")))?,
        None => value.to_owned(),
    };
    Ok(text.trim_matches(is_padding).to_owned())
}

fn read_variable(name: &str) -> io::Result<String> {
    let value = std::env::var(name).ok();
    optional_secret(name, value.as_deref())?
        .ok_or_else(|| invalid(name, "is required for this provider, as UTF-8"))
}

/// Reads a secret that need not be set. An empty value counts as not set.
fn optional_secret(setting: &str, value: Option<&str>) -> io::Result<Option<String>> {
    let secret = value.map(|value| secret(setting, value)).transpose()?;
    Ok(secret.filter(|secret| !secret.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HttpGateway, Sandbox};

    #[test]
    fn a_fingerprint_that_an_earlier_release_has_stored_still_matches() {
        let sandbox = GatewayConfig::new(SANDBOX, Some("key"));
        assert_eq!(sandbox.fingerprint(&Sandbox::default()), "sandbox");
        for (api_key, stored) in [
            (
                None,
                "d3077e2e63d318d4d4a825a09ff87c46fb6f270b1e4550c2255f2de7b1351710",
            ),
            (
                Some("key"),
                "e086d08fcb30016ef7b2542c171a64807a458af3c96412e531cc8e1073bc5ae5",
            ),
        ] {
            let config = GatewayConfig::new("https://gateway.example", api_key);
            assert_eq!(
                config.fingerprint(&HttpGateway::new(&config).unwrap()),
                stored
            );
        }
    }
}
