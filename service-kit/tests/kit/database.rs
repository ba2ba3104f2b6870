//! A service names what is wrong with its database, and changes nothing in a database that it refuses.

use outbox_core::db::write_source;
use sqlx::{Connection, PgConnection, PgPool};
use test_support::outboxctl::Ctl;
use test_support::processes::{
    assert_startup_error, await_log_line, get_admin, start_without_broker,
};
use test_support::rows::{insert_processed, run};
use test_support::sql::{query_value, query_values};
use test_support::things::TestOutbox;
use test_support::{Nats, Postgres, Service, TEMPLATE, assert_contains, await_rows, new_database};
use uuid::Uuid;

async fn start_on(database: &str, nats: &Nats) -> Service {
    let settings = [("DATABASE_URL", database), ("NATS_URL", nats.url())];
    Service::start(TEMPLATE, &settings).await.unwrap()
}

#[tokio::test]
async fn an_encoding_that_cannot_store_every_event_is_refused() {
    let postgres = Postgres::shared().await.unwrap();
    let nats = Nats::shared().await.unwrap();
    let admin = PgPool::connect(&postgres.url("postgres")).await.unwrap();
    for encoding in ["LATIN1", "SQL_ASCII"] {
        let name = format!("parcels_{}", Uuid::now_v7().simple());
        let options = format!("TEMPLATE template0 ENCODING '{encoding}' LOCALE 'C'");
        run(&admin, &format!("CREATE DATABASE {name} {options}")).await;
        let service = start_on(&postgres.url(&name), nats).await;
        assert_startup_error(
            &service,
            &format!("has the encoding {encoding}, must be UTF8"),
        )
        .await;
    }
}

#[tokio::test]
async fn an_outbox_of_another_service_is_refused_and_stays_as_it_is() {
    let outbox = TestOutbox::new().await;
    let nats = Nats::shared().await.unwrap();
    write_source(&outbox.db, &outbox.name).await.unwrap();
    let url = Ctl::new(&outbox.db, nats.url()).url();
    for settings in [&[][..], &[("MIGRATE", "off")]] {
        let needed = [("DATABASE_URL", &*url), ("NATS_URL", nats.url())];
        let service = Service::start(TEMPLATE, &[&needed, settings].concat())
            .await
            .unwrap();
        assert_startup_error(
            &service,
            "the outbox belongs to /things, not to /template-service",
        )
        .await;
    }
    assert_eq!(
        outbox_core::db::read_source(&outbox.db)
            .await
            .unwrap()
            .as_ref(),
        Some(&outbox.name)
    );
    let tables = "SELECT to_regclass('parcels') IS NULL";
    assert!(
        query_value::<bool>(&outbox.db, tables).await,
        "it created no table"
    );
}

#[tokio::test]
async fn a_table_of_the_application_with_a_name_of_the_library_is_refused_before_any_change() {
    let nats = Nats::shared().await.unwrap();
    let url = new_database("parcels").await.unwrap();
    let db = PgPool::connect(&url).await.unwrap();
    run(&db, "CREATE TABLE processed_events (id int)").await;
    assert_startup_error(
        &start_on(&url, nats).await,
        "needs the name processed_events for a table of its own: rename yours",
    )
    .await;
    await_rows(
        &db,
        "SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace",
        &["processed_events"],
    )
    .await;

    // In an empty schema, the library creates all its tables.
    run(&db, "CREATE SCHEMA outbox").await;
    let moved = PgPool::connect(&format!("{url}?options[search_path]=outbox,public"))
        .await
        .unwrap();
    outbox_core::migrate(&moved).await.unwrap();

    // Every other name is refused too.
    let names = "SELECT relname::text FROM pg_class
                 WHERE relnamespace = 'outbox'::regnamespace AND relkind IN ('r', 'v') AND relname <> '_outbox_migrations'";
    let other = PgPool::connect(&new_database("other").await.unwrap())
        .await
        .unwrap();
    for name in query_values::<String>(&db, names).await {
        run(&other, &format!("CREATE TABLE {name} ()")).await;
        let error = outbox_core::migrate(&other).await.unwrap_err().to_string();
        assert_contains(&error, &[&format!("needs the name {name} ")]);
        run(&other, &format!("DROP TABLE {name}")).await;
    }
}

#[tokio::test]
async fn a_migration_that_cannot_succeed_ends_the_start_after_one_try() {
    let nats = Nats::shared().await.unwrap();
    let url = new_database("parcels").await.unwrap();
    let db = PgPool::connect(&url).await.unwrap();
    // A rollback does not undo `nextval`, so the sequence counts the tries.
    let refuse = "CREATE SEQUENCE tries;
                  CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
                      IF to_regclass('parcels') IS NULL THEN RETURN; END IF;
                      PERFORM nextval('tries');
                      RAISE unique_violation USING MESSAGE = 'two rows are the same';
                  END $$;
                  CREATE EVENT TRIGGER refuse ON ddl_command_end EXECUTE FUNCTION refuse()";
    run(&db, refuse).await;

    let service = start_on(&url, nats).await;

    assert_startup_error(&service, "the migration 0001 (parcels) has failed").await;
    assert_startup_error(&service, "two rows are the same").await;
    await_rows(&db, "SELECT last_value FROM tries", &["1"]).await;
}

#[tokio::test]
async fn a_row_the_database_refuses_to_remove_is_logged_and_measured() {
    let (service, database) = start_without_broker(TEMPLATE, &[]).await;
    let mut db = PgConnection::connect(&database).await.unwrap();
    // Its first pass may still run, and must not see the row.
    service.kill().await.unwrap();
    let refuse = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS
                      'BEGIN RAISE EXCEPTION ''no row may be deleted here''; END';
                  CREATE TRIGGER refuse BEFORE DELETE ON processed_events FOR EACH ROW EXECUTE FUNCTION refuse()";
    run(&mut db, refuse).await;
    insert_processed(&mut db, 1, "23 days").await;
    service.restart().await.unwrap();

    await_log_line(&service, &["retention fails", "no row may be deleted here"]).await;
    let page = get_admin(&service, "/metrics").await.body;
    let lag = page
        .lines()
        .find_map(|line| line.strip_prefix("retention_lag_seconds{table=\"processed_events\"} "));
    let lag: f64 = lag.unwrap_or_else(|| panic!("{page}")).parse().unwrap();
    assert!(
        (86_400.0..86_500.0).contains(&lag),
        "a day past its retention: {lag}"
    );
}
