//! The demo's web UI: places orders and injects faults.

mod faults;
mod injections;
mod mistakes;
mod shop;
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
use outboxctl::web::{LiveRequest, Ui, sample_backlog};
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
const LOSS_TIMEOUT: Duration = Duration::from_secs(60);
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

struct Demo {
    stack: Arc<Stack>,
    faults: Arc<Faults>,
    shop: Arc<Shop>,
    databases: [PgPool; 2],
    tally: watch::Sender<Tally>,
}

/// Serves the UI until this process ends, and returns its address.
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
    let home = Router::new()
        .route("/", get(show))
        .route("/mistakes", get(mistakes))
        .route("/order", post(order))
        .route("/fault", post(fault))
        .route(
            "/try.css",
            get(|| async { ([(CONTENT_TYPE, "text/css")], include_str!("try.css")) }),
        )
        .route(
            "/try.js",
            get(|| async { ([(CONTENT_TYPE, "text/javascript")], include_str!("try.js")) }),
        )
        .layer(Extension(demo));
    let ui = Ui::new(services, broker)
        .with_home("Try it")
        .allow_changes(true);
    tokio::spawn(sample_backlog(ui.clone()));
    let routes = ui.routes_with(home);
    let listener = TcpListener::bind(address("web UI", 8000, &mut vec![])).await?;
    let address = format!("http://{}", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, routes).into_future());
    Ok(address)
}

impl Demo {
    async fn count(self: Arc<Self>) {
        loop {
            let started_at = Instant::now();
            let [orders, payments] = &self.databases;
            let loss_timeout = self
                .faults
                .time_since_fault()
                .filter(|calm| *calm > LOSS_TIMEOUT)
                .map(|_| LOSS_TIMEOUT);
            let accepted = self.shop.accepted();
            let result = tally(
                [orders, payments],
                &self.stack.gateway,
                &accepted,
                loss_timeout,
            );
            // On errors, keep the last result.
            if let Ok(tally) = result.await {
                self.tally.send_replace(tally);
            }
            sleep(COUNT_INTERVAL.max(started_at.elapsed() * 10)).await;
        }
    }
}

async fn show(
    State(ui): State<Ui>,
    Extension(demo): Extension<Arc<Demo>>,
    request: LiveRequest,
) -> Response {
    request
        .live(ui, "Try to lose an order", move |ui| {
            view::render(ui, Arc::clone(&demo))
        })
        .await
}

async fn mistakes(State(ui): State<Ui>, request: LiveRequest) -> Response {
    request
        .live(ui, "Mistakes", async |_| anyhow::Ok(mistakes::page()))
        .await
}

#[derive(Deserialize)]
struct OrderForm {
    order: shop::OrderAction,
}

async fn order(
    Extension(demo): Extension<Arc<Demo>>,
    Form(OrderForm { order }): Form<OrderForm>,
) -> Redirect {
    demo.shop.serve(order);
    Redirect::to("/")
}

#[derive(Deserialize)]
struct Switch {
    fault: Fault,
}

async fn fault(Extension(demo): Extension<Arc<Demo>>, Form(switch): Form<Switch>) -> Redirect {
    demo.faults.toggle(switch.fault);
    Redirect::to("/")
}
