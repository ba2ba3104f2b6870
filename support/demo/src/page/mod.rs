//! The page of `cargo dev`: place orders, break things, and watch what becomes of the orders. Behind it are the
//! operator's pages.

mod faults;
mod mistakes;
mod shop;
mod tricks;
mod view;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Form, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{Redirect, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use e2e_tests::{Tally, tally};
use outbox_core::Broker;
use outboxctl::page::{Page, Visit};
use serde::Deserialize;
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use test_support::foreground::{address, database_of};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::sleep;

use self::faults::Fault;
pub use self::faults::Faults;
use self::shop::Shop;
use crate::stack::Stack;

/// An order to which nothing has happened for this time is lost.
const PATIENCE: Duration = Duration::from_secs(60);
const COUNT_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// What the page shows beyond the operator's pages.
struct Demo {
    stack: Arc<Stack>,
    faults: Arc<Faults>,
    shop: Arc<Shop>,
    databases: [PgPool; 2],
    tally: watch::Sender<Tally>,
}

/// Serves the page until this process ends, and returns its address.
pub async fn serve(stack: &Arc<Stack>, faults: &Arc<Faults>) -> anyhow::Result<String> {
    let [orders, payments] = ["orders", "payments"].map(|name| stack.postgres.url(name));
    let pool = |url: &str| PgPoolOptions::new().max_connections(2).connect_lazy(url);
    let demo = Arc::new(Demo {
        stack: Arc::clone(stack),
        faults: Arc::clone(faults),
        shop: Arc::new(Shop::new(&stack.orders)),
        databases: [pool(&orders)?, pool(&payments)?],
        tally: watch::Sender::default(),
    });
    tokio::spawn(Arc::clone(&demo).count());

    let broker = Broker::connect(stack.nats.url(), "cargo-dev").await?;
    let mut services = vec![
        outboxctl::connect("orders", &orders, "cargo dev")?,
        outboxctl::connect("payments", &payments, "cargo dev")?,
    ];
    for service in &stack.others {
        let url = stack.postgres.url(database_of(service.name()));
        services.push(outboxctl::connect(service.name(), &url, "cargo dev")?);
    }
    let front = Router::new()
        .route("/", get(show))
        .route("/mistakes", get(mistakes))
        .route("/order", post(order))
        .route("/fault", post(fault))
        .route("/try.css", get(|| async { ([(CONTENT_TYPE, "text/css")], include_str!("try.css")) }))
        .route("/try.js", get(|| async { ([(CONTENT_TYPE, "text/javascript")], include_str!("try.js")) }))
        .layer(Extension(demo));
    let routes = Page::new(services, broker).with_front("Try it").with_changes(None).routes_with(front);
    let listener = TcpListener::bind(address("the page", 8000, &mut vec![])).await?;
    let address = format!("http://{}", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, routes).into_future());
    Ok(address)
}

impl Demo {
    /// Counts again and again what became of the orders.
    async fn count(self: Arc<Self>) {
        loop {
            let begun = Instant::now();
            let [orders, payments] = &self.databases;
            let patience = self.faults.calm_for().filter(|calm| *calm > PATIENCE).map(|_| PATIENCE);
            let promised = self.shop.promised();
            let counting = tally([orders, payments], &self.stack.gateway, &promised, patience);
            // Without an answer, the page shows the last one.
            if let Ok(tally) = counting.await {
                self.tally.send_replace(tally);
            }
            sleep(COUNT_AGAIN_AFTER.max(begun.elapsed() * 10)).await;
        }
    }
}

async fn show(State(page): State<Page>, Extension(demo): Extension<Arc<Demo>>, visit: Visit) -> Response {
    visit.live(page, "Try to lose an order", move |page| view::render(page, Arc::clone(&demo))).await
}

async fn mistakes(State(page): State<Page>, visit: Visit) -> Response {
    visit.live(page, "Mistakes", async |_| anyhow::Ok(mistakes::page())).await
}

#[derive(Deserialize)]
struct Wish {
    order: shop::Wish,
}

async fn order(Extension(demo): Extension<Arc<Demo>>, Form(Wish { order }): Form<Wish>) -> Redirect {
    demo.shop.serve(order);
    Redirect::to("/")
}

#[derive(Deserialize)]
struct Switch {
    fault: String,
}

async fn fault(Extension(demo): Extension<Arc<Demo>>, Form(switch): Form<Switch>) -> Redirect {
    if let Some(fault) = Fault::ALL.into_iter().find(|fault| fault.key() == switch.fault) {
        demo.faults.turn(fault);
    }
    Redirect::to("/")
}
