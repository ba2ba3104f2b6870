//! Orders that are placed at the same time, and so share a transaction.

use axum::response::IntoResponse;
use futures::future::join_all;
use outbox_core::{EventContext, Outbox};
use service_kit::config::Switch;
use service_kit::http::Problem;
use sqlx::PgPool;
use test_support::await_rows;

use super::{database, place, request, request_with_key};
use crate::commands::OrderError;
use crate::order::{Order, Request};
use crate::{idempotency, new_orders};

/// Submits all requests at once, as the route does, and returns their results in the same order.
async fn burst(
    db: &PgPool,
    group_commit: Switch,
    requests: impl IntoIterator<Item = Request>,
) -> Vec<Result<Option<Order>, OrderError>> {
    let new_orders = new_orders(Outbox::new(db.clone()), group_commit);
    let submit = |request| new_orders.submit(request);
    join_all(requests.into_iter().map(submit)).await
}

/// The pair has no stock, so this trigger stands in for a rule of yours.
const STOCK_RULE: &str = "
    CREATE TABLE stock AS SELECT 50 AS units;
    CREATE FUNCTION take_stock() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        UPDATE stock SET units = units - 1 WHERE units > 0;
        IF NOT FOUND THEN RAISE 'sold out'; END IF;
        RETURN NULL;
    END $$;
    CREATE TRIGGER take_stock AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION take_stock()";

/// Copy this test for a rule of your own. Fill your table in place of `STOCK_RULE`, and expect your
/// own error.
#[tokio::test]
async fn a_burst_of_200_orders_sells_a_stock_of_50() {
    for group_commit in [Switch::On, Switch::Off] {
        let db = database().await;
        sqlx::raw_sql(STOCK_RULE).execute(&db).await.unwrap();

        let results = burst(&db, group_commit, (0..200).map(|_| request(100))).await;

        let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
        for error in &errors {
            assert!(format!("{error:?}").contains("sold out"), "{error:?}");
        }
        assert_eq!(errors.len(), 150, "{group_commit:?}");
        await_rows(&db, "SELECT units FROM stock", &["0"]).await;
        for table in ["orders", "idempotency_keys", "outbox_events"] {
            await_rows(&db, &format!("SELECT count(*) FROM {table}"), &["50"]).await;
        }
    }
}

#[tokio::test]
async fn a_group_shares_its_commit_but_not_its_keys_or_its_errors() {
    let db = database().await;
    let keys = ["earlier", "a", "b", "b"];
    let requests = keys.map(|key| request_with_key(100, key));
    place(&db, &request_with_key(100, "earlier")).await.unwrap();

    let results = burst(&db, Switch::On, requests.clone()).await;

    let is_right = matches!(results[..], [Ok(None), Ok(Some(_)), Ok(Some(_)), Ok(None)]);
    assert!(is_right, "{results:?}");
    let outbox = Outbox::new(db.clone());
    let replayed = idempotency::replay(&outbox, &requests[3]).await.unwrap();
    assert_eq!(replayed.id, requests[2].id);
    let commits = "SELECT count(*), count(DISTINCT xmin::text) FROM outbox_events";
    await_rows(&db, commits, &["3,2"]).await;

    let results = burst(&db, Switch::On, [request(1), request(0)]).await;
    assert!(matches!(results[..], [Ok(Some(_)), Err(_)]), "{results:?}");
}

#[tokio::test]
async fn each_event_of_a_group_has_the_correlation_id_and_the_trace_of_its_request() {
    let db = database().await;
    let requests = [1, 2, 3].map(|amount| {
        let mut context = EventContext::new(format!("request-{amount}"));
        context.traceparent = Some(format!("00-{amount:032}-{amount:016}-01"));
        Request {
            context,
            ..request(amount)
        }
    });

    burst(&db, Switch::On, requests).await;

    let events = "SELECT amount, headers ->> 'correlationid', split_part(headers ->> 'traceparent', '-', 2)::int
                  FROM orders JOIN outbox_events ON aggregate_id = id::text ORDER BY amount";
    let expected = ["1,request-1,1", "2,request-2,2", "3,request-3,3"];
    await_rows(&db, events, &expected).await;
}

#[tokio::test]
async fn a_repeat_whose_key_expires_before_its_replay_gets_503() {
    let db = database().await;
    place(&db, &request_with_key(100, "old")).await.unwrap();
    let repeat = request_with_key(100, "old");
    assert!(place(&db, &repeat).await.is_none());
    let expire = sqlx::query("DELETE FROM idempotency_keys");
    expire.execute(&db).await.unwrap();

    let result = idempotency::replay(&Outbox::new(db), &repeat).await;

    let problem = Problem::from(result.unwrap_err());
    assert_eq!(problem.into_response().status(), 503);
}
