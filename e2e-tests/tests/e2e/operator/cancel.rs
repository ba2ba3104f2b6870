//! `order-service cancel`, which needs the service's database and no token.

use e2e_tests::Pair;
use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection, PgPool};
use test_support::outboxctl::{CtlOutput, capture};
use test_support::{Postgres, await_rows, new_database, program};
use tokio::process::Command;
use tokio::time::timeout;
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::orders::paid;
use crate::support::pages::sql_blocks;

const CANCELLATIONS: &str =
    "SELECT count(*) FROM outbox_events WHERE event_type = 'OrderCancelled'";

/// Runs the command with tokens on, as in a pod, and with addresses on which nobody can listen.
async fn cancel(database_url: &str, order: Uuid, flags: &[&str]) -> CtlOutput {
    let mut command = Command::new(program("order-service").await.unwrap());
    command
        .args(["cancel", &order.to_string()])
        .args(flags)
        .env_clear()
        .env("DATABASE_URL", database_url)
        .env("OIDC_ISSUER", "https://issuer.invalid")
        .env("OIDC_AUDIENCE", "shop")
        .env("HTTP_ADDR", "192.0.2.1:8080")
        .env("ADMIN_ADDR", "192.0.2.1:9080")
        .kill_on_drop(true);
    let output = timeout(WAIT_TIMEOUT, command.output()).await;
    capture(output.unwrap().unwrap())
}

#[track_caller]
fn assert_one_line(output: CtlOutput, code: i32, text: &str) {
    let printed = format!("{}{}", output.out, output.err);
    assert_eq!(
        (output.code, printed.lines().count()),
        (code, 1),
        "{output:?}"
    );
    assert!(printed.contains(text), "{output:?}");
}

#[tokio::test]
async fn an_operator_cancels_an_order_once_and_only_with_yes() {
    let pair = Pair::start().await;
    let url = &pair.orders_url;
    let order = paid(&pair).await.id;
    let declined = pair.place(513, "EUR").await.id;
    pair.await_status(declined, "declined").await;

    assert_one_line(cancel(url, order, &[]).await, 0, "is paid");
    for flags in [&[][..], &["--yes"]] {
        assert_one_line(cancel(url, declined, flags).await, 1, "declined");
        assert_one_line(cancel(url, Uuid::nil(), flags).await, 1, "no such order");
    }
    await_rows(&pair.orders_db, CANCELLATIONS, &["0"]).await;

    let promise = "now cancelled. payment-service will refund its payment, if it has one";
    assert_one_line(cancel(url, order, &["--yes"]).await, 0, promise);
    let refunded = pair.await_status(order, "refunded").await;

    assert_one_line(cancel(url, order, &["--yes"]).await, 0, "already refunded");
    assert_eq!(pair.order(order).await.version, refunded.version);
    pair.assert_guarantees(&[order, declined].into()).await;
}

#[tokio::test]
async fn an_order_that_was_cancelled_by_sql_is_refunded_after_the_runbooks_correction() {
    let pair = Pair::start().await;
    let url = &pair.orders_url;
    let order = pair.place(100, "EUR").await.id;
    pair.await_status(order, "paid").await;
    let page = "docs/rare/correct-order.md";
    let [read_payment, correction] = sql_blocks(page, "Correct an order by hand")
        .map(|sql| sql.replace("0197a5c0-0000-7000-8000-000000000042", &order.to_string()));
    let mut psql = PgConnection::connect(url).await.unwrap();
    let mistake = correction.replace("'paid'", "'cancelled'");
    psql.execute(AssertSqlSafe(mistake)).await.unwrap();
    assert_one_line(cancel(url, order, &["--yes"]).await, 0, "already cancelled");

    let read_payment = read_payment.replace(';', "");
    await_rows(&pair.payments_db, &read_payment, &["captured,,100,EUR"]).await;
    // Like the role of a deployed service, this role is no superuser and does not own the table.
    let as_service = "GRANT SELECT ON orders TO pg_write_all_data; SET ROLE pg_write_all_data";
    psql.execute(as_service).await.unwrap();
    psql.execute(AssertSqlSafe(correction)).await.unwrap();

    let next_mistake = psql.execute("UPDATE orders SET status = 'cancelled'").await;
    assert!(
        next_mistake
            .unwrap_err()
            .to_string()
            .contains("has no event")
    );
    assert_one_line(cancel(url, order, &["--yes"]).await, 0, "now cancelled");
    pair.await_status(order, "refunded").await;
    pair.assert_guarantees(&[order].into()).await;
}

#[tokio::test]
async fn a_cancellation_is_refused_until_a_restarted_database_is_reconciled() {
    let pair = Pair::builder().own_servers().start().await;
    let order = paid(&pair).await.id;
    pair.orders[0].kill().await.unwrap();
    pair.postgres().stop().await.unwrap();
    pair.postgres().restart().await.unwrap();

    let output = cancel(&pair.orders_url, order, &["--yes"]).await;

    assert_one_line(output, 1, "not reconciled");
    await_rows(&pair.orders_db, CANCELLATIONS, &["0"]).await;
}

#[tokio::test]
async fn an_order_that_a_restore_has_lost_is_not_called_unknown_before_the_repair() {
    let pair = Pair::start().await;
    let url = &pair.orders_url;
    let postgres = Postgres::shared().await.unwrap();
    let backup = postgres.save_database(url).await.unwrap();
    let order = pair.place_with_retries(100).await;
    pair.await_status(order, "paid").await;
    pair.orders[0].kill().await.unwrap();
    postgres.restore_database(&backup).await.unwrap();

    let (dry_run, real) = tokio::join!(cancel(url, order, &[]), cancel(url, order, &["--yes"]));

    assert_one_line(dry_run, 1, "not reconciled");
    assert_one_line(real, 1, "not reconciled");
}

#[tokio::test]
async fn a_cancellation_does_not_migrate_a_wrong_database() {
    let url = new_database("empty").await.unwrap();

    assert_one_line(
        cancel(&url, Uuid::nil(), &["--yes"]).await,
        1,
        "outbox_check_write",
    );

    let tables = "SELECT tablename FROM pg_tables WHERE schemaname = 'public'";
    await_rows(&PgPool::connect(&url).await.unwrap(), tables, &[]).await;
}
