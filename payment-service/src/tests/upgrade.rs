//! Rows as version 0.1.0 has stored them.

use sqlx::PgPool;
use sqlx::migrate::Migrator;
use test_support::things::run;
use test_support::{await_rows, new_database};
use uuid::Uuid;

use crate::store;

/// The amounts name the rows.
const OLD_ROWS: &str = "
    INSERT INTO payments (id, order_id, status, amount, currency, charge_id, version, created_at)
    VALUES (lpad('', 32, '0')::uuid, gen_random_uuid(), 'captured', 1, 'EUR', 'sandbox-1', 1, '1970-01-01Z');
    INSERT INTO charge_intents (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, abandoned_at, closed_at)
    SELECT gen_random_uuid(), gen_random_uuid(), amount, 'EUR', 'order', 1, abandoned_at, closed_at
    FROM (VALUES (2, now(), NULL), (3, now(), now()), (4, NULL, NULL)) AS old (amount, abandoned_at, closed_at)";

#[tokio::test]
async fn the_rows_of_the_first_release_are_read_and_reported() {
    let url = new_database("first").await.unwrap();
    let db = PgPool::connect(&url).await.unwrap();
    let all = sqlx::migrate!("../migrations/payment-service");
    let first = Migrator::with_migrations(all.iter().take(3).cloned().collect());
    service_kit::migrate(&db, &first).await.unwrap();
    run(&db, OLD_ROWS).await;

    service_kit::migrate(&db, &all).await.unwrap();

    let payment = store::find(&db, Uuid::nil()).await.unwrap().unwrap();
    assert_eq!(payment.ordered_at.unix_timestamp(), 0);
    let intents = "SELECT amount, ordered_at = requested_at, abandoned_at IS NULL, problem IS NOT NULL
                   FROM charge_intents LEFT JOIN outboxctl_problems() USING (payment_id) ORDER BY amount";
    await_rows(&db, intents, &["2,t,f,t", "4,t,t,f"]).await;
    let gateways = "SELECT fingerprint FROM accepted_gateways";
    await_rows(&db, gateways, &["sandbox"]).await;
}
