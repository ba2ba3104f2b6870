//! Databases that a role without superuser's rights owns: limits and revoked rights do not apply to
//! a superuser.

use e2e_tests::{Pair, PairBuilder};
use sqlx::{Connection, PgConnection};
use test_support::Postgres;
use test_support::sql::run;

/// Starts a pair whose services connect as the role `services`, the owner of their databases.
pub async fn start_as_services(postgres: &Postgres, builder: PairBuilder) -> Pair {
    let (orders, payments) = (
        postgres.create_database("orders").await.unwrap(),
        postgres.create_database("payments").await.unwrap(),
    );
    let mut admin = PgConnection::connect(&orders).await.unwrap();
    run(&mut admin, "CREATE ROLE services LOGIN PASSWORD 'secret'").await;
    let mut as_services = Vec::new();
    for url in [&orders, &payments] {
        let mut url: reqwest::Url = url.parse().unwrap();
        let name = url.path().trim_start_matches('/').to_owned();
        run(
            &mut admin,
            &format!(r#"ALTER DATABASE "{name}" OWNER TO services"#),
        )
        .await;
        url.set_username("services").unwrap();
        url.set_password(Some("secret")).unwrap();
        as_services.push(url.to_string());
    }
    builder
        .databases(&orders, &payments)
        .order_setting("DATABASE_URL", &as_services[0])
        .payment_setting("DATABASE_URL", &as_services[1])
        .start()
        .await
}
