//! `serve`: the web page.

use std::collections::BTreeMap;

use axum::routing::get;
use outbox_core::Broker;
use outboxctl::Operator;
use outboxctl::page::Page;
use service_kit::{Limits, bind};
use uuid::Uuid;

use crate::answer::{Answer, print_error};
use crate::args::{Args, ServeArgs};
use crate::stop::stop;
use crate::{Failure, MISSING_DATABASE};

/// Serves the page until a signal. It starts even if no server replies, because that is when an operator needs it.
pub(crate) async fn serve(args: &Args, options: &ServeArgs) -> Result<Answer, Failure> {
    let services = services(args)?;
    let broker = Broker::connect(&args.nats_url, "outboxctl").await?;
    let listener = bind("PAGE_ADDR", options.page_addr).await?;
    let address = listener.local_addr().unwrap_or(options.page_addr);
    print_error(&format!("the page is at http://{address}"));
    let mut page = Page::new(services, broker).with_name(options.page_name.clone());
    if options.allow_changes {
        // A variable that is set to nothing is no token.
        let token = options.page_token.clone().filter(|token| !token.is_empty());
        page = page.with_changes(Some(token.unwrap_or_else(new_token)));
    }
    let routes = page.routes().route("/health/status", get(async || "ready"));
    service_kit::serve(listener, routes, Limits::default(), stop()).await;
    Ok(Answer::new(&(), String::new()))
}

/// The services of `DATABASE_URL` and `PEER_DATABASE_URL`, and of every variable that begins with `DATABASE_URL_`.
fn services(args: &Args) -> Result<Vec<Operator>, Failure> {
    let set = [("DATABASE_URL", &args.database_url), ("PEER_DATABASE_URL", &args.peer_database_url)];
    let set = set.into_iter().filter_map(|(name, url)| Some((name.to_owned(), url.clone()?)));
    let variables =
        std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let more: BTreeMap<String, String> = variables.filter(|(name, _)| name.starts_with("DATABASE_URL_")).collect();
    let services = set.chain(more).map(|(name, url)| outboxctl::connect(&name, &url, &args.who()));
    let services = services.collect::<Result<Vec<_>, _>>()?;
    if services.is_empty() { Err(MISSING_DATABASE) } else { Ok(services) }
}

/// A token for this run.
fn new_token() -> String {
    let token = Uuid::new_v4().simple().to_string();
    print_error(&format!("changes need this token: {token}"));
    token
}
