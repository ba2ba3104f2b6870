//! Managed servers: custom schemas, rotating credentials and NATS authentication.

use anyhow::{Result, ensure};
use async_nats::jetstream::stream;
use sqlx::PgPool;
use test_support::processes::{await_admin, await_metric};
use test_support::things::run;
use test_support::{
    Nats, Postgres, Service, TEMPLATE, await_rows, eventually, free_port, isolated_command,
    new_database, node_with, private_folder, program,
};
use tokio::process::Command;
use uuid::Uuid;

use super::{WAIT_TIMEOUT, publish_sample_taken};

async fn succeeds(command: &mut Command) -> Result<()> {
    let output = tokio::time::timeout(WAIT_TIMEOUT, command.output()).await??;
    ensure!(output.status.success(), "{command:?}: {output:?}");
    Ok(())
}

async fn migrate(url: &str, stream: &str) -> Result<()> {
    succeeds(
        Command::new(program("outbox-relay").await?)
            .env("DATABASE_URL", url)
            .args(["migrate", "--stream", stream]),
    )
    .await
}

#[tokio::test]
async fn sql_alone_publishes_from_any_schema_after_a_password_rotation() -> Result<()> {
    let (postgres, nats) = tokio::try_join!(Postgres::start(), Nats::start())?;
    let db = PgPool::connect(&postgres.url("postgres")).await?;
    let folder = private_folder("secrets")?;
    let mut relays = Vec::new();
    for name in ["shop", "billing"] {
        run(
            &db,
            &format!(
                "CREATE USER {name} REPLICATION PASSWORD 'old'; CREATE SCHEMA AUTHORIZATION {name}"
            ),
        )
        .await;
        run(&db, &format!("GRANT CREATE ON DATABASE postgres TO {name}")).await;
        let path = folder.path().join(name);
        let store = |password| {
            std::fs::write(
                &path,
                format!(
                    "postgres://{name}:{password}@{}/postgres\n",
                    postgres.address()
                ),
            )
        };
        store("old")?;
        let url = format!("file:{}", path.display());
        migrate(&url, name).await?;
        let relay = Service::start(
            "outbox-relay",
            &[
                ("DATABASE_URL", &url),
                ("NATS_URL", nats.url()),
                ("RELAY", "cdc"),
            ],
        )
        .await?;
        await_metric(&relay, "outbox_wal_active 1").await;

        run(&db, &format!("ALTER USER {name} PASSWORD 'new'")).await;
        run(
            &db,
            &format!(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{name}'"
            ),
        )
        .await;
        await_metric(&relay, "outbox_wal_active 0").await;
        store("new")?;
        await_metric(&relay, "outbox_wal_active 1").await;

        run(
            &db,
            &format!("SELECT {name}.outbox_append('basket', 7, NULL, 'Filled', '[1]')"),
        )
        .await;
        let message = eventually(WAIT_TIMEOUT, "the event", async || {
            anyhow::Ok(
                nats.jetstream()
                    .await?
                    .get_stream(name)
                    .await?
                    .get_raw_message(1)
                    .await?,
            )
        })
        .await;
        assert_eq!(message.subject.as_str(), format!("{name}.Filled"));
        assert_eq!(message.payload, "[1]");
        relays.push(relay);
    }
    Ok(())
}

#[tokio::test]
async fn consumer_start_skips_earlier_events_and_must_stay_set() -> Result<()> {
    let nats = Nats::start().await?;
    let url = new_database("late").await?;
    let db = PgPool::connect(&url).await?;
    let [earlier, later] = [(); 2].map(|()| Uuid::now_v7());
    publish_sample_taken(&nats, earlier, earlier).await?;
    let settings = [
        ("DATABASE_URL", &*url),
        ("NATS_URL", nats.url()),
        ("CONSUMER_START", "now"),
    ];
    let service = Service::start(TEMPLATE, &settings).await?;
    service.wait_until_ready(WAIT_TIMEOUT).await?;
    publish_sample_taken(&nats, later, later).await?;
    await_rows(&db, "SELECT id FROM parcels", &[&later.to_string()]).await;
    service.kill().await?;

    let service = Service::start(TEMPLATE, &settings[..2]).await?;
    await_admin(&service, "/health/status", |page| {
        page.body.contains("created with another start position")
    })
    .await;
    await_rows(&db, "SELECT id FROM parcels", &[&later.to_string()]).await;
    Ok(())
}

/// Clients without a login are the broker's team. The relays can neither create nor change a
/// stream.
const LEAST_RIGHTS: &str = r#"
no_auth_user: team
accounts: {shared: {
  jetstream: enabled
  users: [
    {user: team, password: team}
    {user: relay, password: relay, permissions: {
      publish: ["shop.*", "billing.*", "$JS.API.STREAM.INFO.EVENTS", "$JS.API.STREAM.MSG.GET.EVENTS"]
    }}
  ]
}}"#;

#[tokio::test]
#[ignore = "long drill"]
async fn two_outboxes_share_another_teams_stream_with_the_least_rights() -> Result<()> {
    let folder = private_folder("broker")?;
    let config = folder.path().join("nats.conf");
    std::fs::write(&config, LEAST_RIGHTS)?;
    let nats = Nats::start_secured(&config).await?;
    let config = stream::Config {
        name: "EVENTS".into(),
        subjects: vec!["shop.>".into(), "billing.>".into()],
        ..Default::default()
    };
    let create = async || {
        anyhow::Ok(
            nats.jetstream()
                .await?
                .create_stream(config.clone())
                .await?,
        )
    };
    let mut stream = eventually(WAIT_TIMEOUT, "the stream", create).await;
    let before = stream.cached_info().config.clone();

    for (prefix, stream_sequence) in [("billing", "1"), ("shop", "2")] {
        let url = new_database(prefix).await?;
        let migrate = ["migrate", "--stream", "EVENTS", "--subject-prefix", prefix];
        succeeds(
            Command::new(program("outbox-relay").await?)
                .env("DATABASE_URL", &url)
                .args(migrate),
        )
        .await?;
        let settings = [
            ("DATABASE_URL", &*url),
            ("NATS_URL", nats.url()),
            ("NATS_USER", "relay"),
            ("NATS_PASSWORD", "relay"),
        ];
        let relay = Service::start("outbox-relay", &settings).await?;
        relay.wait_until_ready(WAIT_TIMEOUT).await?;
        let db = PgPool::connect(&url).await?;
        run(
            &db,
            "SELECT outbox_append('customer', 1, NULL, 'Created', '{}')",
        )
        .await;
        await_rows(
            &db,
            "SELECT stream_sequence FROM outbox_deliveries",
            &[stream_sequence],
        )
        .await;
        await_rows(
            &db,
            "SELECT max(sequence) FROM stream_checkpoints",
            &[stream_sequence],
        )
        .await;
        await_rows(&db, "SELECT kind FROM data_loss_incidents", &[]).await;
    }
    assert_eq!(stream.info().await?.config, before);
    Ok(())
}

#[tokio::test]
#[ignore = "needs Node.js and OpenSSL"]
async fn every_nats_login_publishes_or_names_its_error() -> Result<()> {
    let folder = private_folder("credentials")?;
    let folder = folder.path();
    let port = free_port().to_string();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/deploy/nats.js");
    succeeds(
        node_with("@nats-io/jwt@0.0.11")
            .await?
            .args([script, &port])
            .current_dir(folder),
    )
    .await?;
    std::fs::write(folder.join("rotated"), "old")?;
    for (config, settings, error) in [
        (
            "token",
            "NATS_TOKEN=file:./rotated",
            Some("authorization violation"),
        ),
        ("token", "NATS_USER=secret", None),
        ("password", "NATS_USER=me NATS_PASSWORD=secret", None),
        ("nkey", "NATS_NKEY=./seed", None),
        ("operator", "NATS_CREDS=./creds", None),
        ("tls", "", Some("UnknownIssuer")),
        ("tls", "NATS_CA=./ca NATS_CERT=./cert NATS_KEY=./key", None),
        ("tlsfirst", "NATS_CA=./ca NATS_TLSFIRST=true", None),
        (
            "websocket",
            &format!("NATS_URL=ws://127.0.0.1:{port}"),
            None,
        ),
        (
            "token",
            "NATS_TOKEN=secret NATS_JS_DOMAIN=other",
            Some("request to the broker failed"),
        ),
        (
            "domain",
            "NATS_USER=me NATS_PASSWORD=secret NATS_INBOX_PREFIX=mine NATS_JS_DOMAIN=hub",
            None,
        ),
    ] {
        let nats = Nats::start_secured(&folder.join(config).with_extension("conf")).await?;
        let url = new_database("shop").await?;
        migrate(&url, "SHOP").await?;
        run(
            &PgPool::connect(&url).await?,
            "SELECT outbox_append('basket', 7, NULL, 'Filled', '{}')",
        )
        .await;
        let extra: Vec<_> = settings
            .split(' ')
            .map(|setting| setting.replace("./", &format!("{}/", folder.display())))
            .collect();
        let mut settings = vec![("DATABASE_URL", &*url), ("NATS_URL", nats.url())];
        settings.extend(extra.iter().filter_map(|setting| setting.split_once('=')));
        let relay = Service::start("outbox-relay", &settings).await?;
        if let Some(error) = error {
            await_admin(&relay, "/health/status", |page| page.body.contains(error)).await;
            if !extra[0].ends_with("rotated") {
                continue;
            }
            std::fs::write(folder.join("rotated"), "secret")?;
        }
        await_metric(&relay, r#"outbox_published_total{event_type="Filled"} 1"#).await;
        succeeds(
            Command::from(isolated_command(program("outboxctl").await?))
                .envs(settings)
                .arg("status"),
        )
        .await?;
    }
    Ok(())
}
