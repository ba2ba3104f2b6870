//! A wrong setting ends the program with one line that names the setting.

use std::time::Duration;

use sqlx::PgPool;
use test_support::processes::{
    UNREACHABLE_DATABASE, await_log_line, run_to_end, start_without_broker, startup_error, text,
};
use test_support::requests::{connect, send};
use test_support::things::WAIT_TIMEOUT;
use test_support::{
    Nats, Service, TEMPLATE, assert_contains, free_port, http_client, new_database, private_folder,
    program,
};
use tokio::io::AsyncReadExt;

use crate::{NOTES, PROGRAMS, new_parcel_path};

#[tokio::test]
async fn an_invalid_setting_is_one_line_that_names_it() {
    let everywhere = [
        ("DATABASE_URL", "orders"),
        ("DATABASE_URL", "mysql://127.0.0.1/orders"),
        (
            "DATABASE_URL",
            "postgres://user:secret@127.0.0.1:port/orders",
        ),
        ("DATABASE_URL", "postgres://host/orders?schema=shop"),
        (
            "DATABASE_URL",
            "postgres://host/orders?sslmode=require&sslrootcert=ca.pem",
        ),
        (
            "DATABASE_URL",
            "postgres://host/orders?options[synchronous_commit]=off",
        ),
        ("DATABASE_URL", "file:/missing"),
        ("DATABASE_POOL", "1"),
        ("DATABASE_POOL", "2147483647"),
        ("DATABASE_POOL", "many"),
        ("NATS_URL", "nats://127.0.0.1:port"),
        ("NATS_CA", "/missing"),
        ("NATS_CREDS", "/dev/null"),
        ("NATS_PASSWORD", "secret"),
        ("NATS_CONTEXT", "production"),
        ("NATS_JWT", "secret"),
        ("NATS_SEED", "secret"),
        ("NATS_INBOX_PREFIX", "my inbox"),
        ("NATS_INBOX_PREFIX", "inbox."),
        ("ADMIN_ADDR", "x"),
        ("ADMIN_ADDR", "127.0.0.1"),
        ("LOG_FORMAT", "xml"),
        ("RUST_LOG", "a=b=c"),
        ("SHUTDOWN_GRACE", "10"),
        ("RELAY_BATCH", "0"),
        ("RELAY_BATCH", "10001"),
        ("RELAY_LEASE", "-1s"),
        ("RELAY_PUBLISH_TIMEOUT", "soon"),
        ("RELAY_POLL_MAX", "0s"),
        ("RELAY_BACKOFF_MAX", "1"),
        ("RELAY_BACKOFF_MAX", "5M"),
        ("RELAY_MAX_ATTEMPTS", "0"),
        ("STREAM_MAX_AGE", "week"),
        ("STREAM_MAX_BYTES", "0"),
        ("STREAM_DUPLICATE_WINDOW", "2"),
        ("STREAM_REPLICAS", "one"),
    ];
    let services = [
        ("HTTP_ADDR", "x"),
        ("HTTP_ADDR", "127.0.0.1:65536"),
        ("SHUTDOWN_DRAIN", "5"),
        ("SHUTDOWN_DRAIN", "1M"),
        ("RELAY", "maybe"),
        ("MIGRATE", "yes"),
        ("CONSUMER_PREFETCH", "0"),
        ("CONSUMER_PREFETCH", "-1"),
        ("CONSUMER_ACK_WAIT", "30"),
        ("CONSUMER_MAX_ATTEMPTS", "0"),
        ("CONSUMER_BACKOFF_MAX", "0s"),
        ("CONSUMER_BACKOFF_MAX", "never"),
        ("OUTBOX_RETENTION", "7"),
        ("INBOX_RETENTION", "long"),
    ];
    for name in PROGRAMS {
        let of_services: &[_] = if name == "outbox-relay" {
            &[]
        } else {
            &services
        };
        for (variable, value) in [&everywhere, of_services].concat() {
            let line = startup_error(name, &[UNREACHABLE_DATABASE, (variable, value)]).await;
            assert!(line.contains(variable), "{name} {variable}={value}: {line}");
        }
        let line = startup_error(name, &[]).await;
        assert!(
            line.contains("DATABASE_URL"),
            "{name} without a database: {line}"
        );
    }
}

#[tokio::test]
async fn settings_that_contradict_each_other_are_one_line_that_names_both() {
    let contradictions = [
        [("RELAY_LEASE", "1s"), ("RELAY_PUBLISH_TIMEOUT", "5s")],
        [("RELAY_LEASE", "4s"), ("RELAY_PUBLISH_TIMEOUT", "4s")],
        [("STREAM_MAX_AGE", "1m"), ("STREAM_DUPLICATE_WINDOW", "2m")],
    ];
    for name in PROGRAMS {
        for [one, other] in contradictions {
            let line = startup_error(name, &[UNREACHABLE_DATABASE, one, other]).await;
            for (variable, value) in [one, other] {
                assert!(
                    line.contains(variable) && line.contains(value),
                    "{name} {variable}={value}: {line}"
                );
            }
        }
    }
}

#[tokio::test]
async fn a_relay_does_not_guess_whether_it_may_delete_old_events() {
    let line = startup_error("outbox-relay", &[UNREACHABLE_DATABASE]).await;
    assert!(line.contains("MAINTENANCE: is required"), "{line}");
}

#[tokio::test]
async fn a_port_that_is_taken_is_one_line_that_names_the_setting() {
    let taken = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let broker = ("NATS_URL", "nats://127.0.0.1:1");
    for name in PROGRAMS {
        for variable in ["HTTP_ADDR", "ADMIN_ADDR"] {
            if (name, variable) == ("outbox-relay", "HTTP_ADDR") {
                continue;
            }
            let http = format!("127.0.0.1:{}", free_port());
            let admin = format!("127.0.0.1:{}", free_port());
            let addresses = [
                ("HTTP_ADDR", &*http),
                ("ADMIN_ADDR", &*admin),
                (variable, &taken),
                ("MAINTENANCE", "off"),
            ];
            // The log may report that the broker cannot be reached; this test checks the other
            // lines.
            let settings = [
                &[UNREACHABLE_DATABASE, broker, ("RUST_LOG", "off")][..],
                &addresses,
            ]
            .concat();
            let line = startup_error(name, &settings).await;
            assert!(
                line.contains(variable) && line.contains(&taken),
                "{name}: {line}"
            );
        }
    }
}

#[tokio::test]
async fn an_empty_variable_counts_as_unset() {
    let empty = [
        "RUST_LOG",
        "DATABASE_POOL",
        "OIDC_ISSUER",
        "RELAY",
        "NATS_TLSFIRST",
        "HTTP_IDLE_TIMEOUT",
    ];
    let (service, _) = start_without_broker(TEMPLATE, &empty.map(|name| (name, ""))).await;
    await_log_line(&service, &["OIDC_ISSUER is not set"]).await;
}

#[tokio::test]
async fn a_line_end_after_a_setting_that_is_no_text_is_refused_by_name() {
    for name in PROGRAMS {
        for setting @ (variable, _) in [
            ("ADMIN_ADDR", "127.0.0.1:0\n"),
            ("LOG_FORMAT", "json\r\n"),
            ("NATS_TLSFIRST", "true\n"),
            ("RELAY_BATCH", " 100"),
            ("OTEL_TRACES_SAMPLER", "always_off\n"),
        ] {
            let collector = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1");
            let line = startup_error(name, &[UNREACHABLE_DATABASE, collector, setting]).await;
            assert_contains(&line, &[&format!("{variable}: has a newline")]);
        }
    }
    let settings = [UNREACHABLE_DATABASE, ("DATABASE_POOL", "10\n")];
    let error = text(&run_to_end(TEMPLATE, &["migrate"], &settings).await.stderr);
    assert!(error.contains("DATABASE_POOL: has a newline"), "{error}");
}

#[tokio::test]
async fn secrets_and_other_texts_work_with_white_space_around_them() {
    // Without a login, a client can only ask whether JetStream is up, which the harness needs.
    let logins = r#"
        no_auth_user: anybody
        authorization {
            users: [
                {user: shop, password: "two words"}
                {user: anybody, permissions: {publish: "$JS.API.INFO"}}
            ]
        }"#;
    let nats = Nats::single(logins).await.unwrap();
    let folder = private_folder("secrets").unwrap();
    let user = folder.path().join("user");
    std::fs::write(&user, "shop \r\n").unwrap();
    let database = new_database("kit").await.unwrap();
    let settings = [
        ("DATABASE_URL", &*format!(" {database}\n")),
        ("NATS_URL", &format!("{}\n", nats.url())),
        ("NATS_USER", &format!("file:{}\n", user.display())),
        ("NATS_PASSWORD", "two words\n"),
        ("NATS_TOKEN", "\n"),
        ("NATS_JS_API_PREFIX", "$JS.API\n"),
    ];
    let service = Service::start_program(program(NOTES).await.unwrap(), &settings).unwrap();
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn the_http_timeouts_are_settings() {
    let settings = [
        ("HTTP_RESPONSE_TIMEOUT", "2s"),
        ("HTTP_IDLE_TIMEOUT", "3s"),
        ("DATABASE_LOCK_TIMEOUT", "10m"),
    ];
    let (service, database) = start_without_broker(TEMPLATE, &settings).await;
    let db = PgPool::connect(&database).await.unwrap();
    let _lock = db.begin_with("BEGIN; LOCK parcels").await.unwrap();
    // The defaults are 8 s and 75 s.
    let request = http_client()
        .get(service.url(&new_parcel_path()))
        .timeout(Duration::from_secs(7));
    let mut idle = connect(service.http_address()).await;
    let problem = send(request).await.problem(503).to_string();
    assert!(problem.contains("may have committed"), "{problem}");
    let closed = tokio::time::timeout(WAIT_TIMEOUT, idle.read_to_end(&mut Vec::new())).await;
    assert!(closed.is_ok());
}
