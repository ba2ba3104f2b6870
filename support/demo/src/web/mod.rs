//! The demo's web UI: places orders and injects faults.

mod faults;
mod figures;
mod injections;
mod journey;
mod shop;
mod stations;
mod tour;
mod view;

use std::sync::Arc;

use axum::extract::{Form, Path, Query, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use e2e_tests::MockGateway;
use outbox_core::Broker;
use outboxctl::web::{LiveRequest, Ui, sample_backlog};
use serde::Deserialize;
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use test_support::foreground::{address, database_of};
use tokio::net::TcpListener;

pub use self::faults::Faults;
use self::figures::Figures;
use self::shop::Shop;
use crate::stack::Stack;

struct Demo {
    gateway: Arc<MockGateway>,
    faults: Arc<Faults>,
    shop: Arc<Shop>,
    /// Of order-service and of payment-service. The switches do not cut these connections.
    databases: [PgPool; 2],
    figures: Figures,
}

/// Serves the UI until this process ends, and returns its address.
pub async fn serve(stack: &Stack, faults: &Arc<Faults>) -> anyhow::Result<String> {
    let [orders, payments] = ["orders", "payments"].map(|name| stack.postgres.url(name));
    let pool = |url: &str| PgPoolOptions::new().max_connections(3).connect_lazy(url);
    let demo = Arc::new(Demo {
        gateway: Arc::clone(&stack.gateway),
        faults: Arc::clone(faults),
        shop: Arc::new(Shop::new(&stack.orders)),
        databases: [pool(&orders)?, pool(&payments)?],
        figures: Figures::default(),
    });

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
        .route("/repository/{*path}", get(file))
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
        .layer(Extension(Arc::clone(&demo)));
    let ui = Ui::new(services, broker)
        .with_home("Try it")
        .allow_changes(true);
    tokio::spawn(sample_backlog(ui.clone()));
    figures::spawn_samplers(&demo, stack);
    let routes = ui.routes_with(home);
    let listener = TcpListener::bind(address("web UI", 8000, &mut vec![])).await?;
    let address = format!("http://{}", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, routes).into_future());
    Ok(address)
}

async fn show(
    State(ui): State<Ui>,
    Extension(demo): Extension<Arc<Demo>>,
    request: LiveRequest,
) -> Response {
    request
        .live(ui, "Try to lose an order", move |_| {
            view::render(Arc::clone(&demo))
        })
        .await
}

async fn file(State(ui): State<Ui>, Path(path): Path<String>, request: LiveRequest) -> Response {
    match tour::page(&path) {
        Ok(page) => {
            let render = move |_| std::future::ready(anyhow::Ok(page.clone()));
            request.live(ui, &path, render).await
        }
        Err(error) => (StatusCode::NOT_FOUND, format!("{error:#}")).into_response(),
    }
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

async fn fault(
    Extension(demo): Extension<Arc<Demo>>,
    Query(request): Query<faults::Request>,
) -> Redirect {
    demo.faults.request(request);
    Redirect::to("/")
}
