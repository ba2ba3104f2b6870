//! Each task has a database role that can do its work and nothing else.

use anyhow::ensure;
use sqlx::{AssertSqlSafe, Connection, PgConnection, PgPool};
use test_support::processes::{await_admin, await_reason};
use test_support::{
    Nats, Postgres, Service, TEMPLATE, await_eq, await_rows, http_client, isolated_command,
    program, run_grants, workspace,
};
use tokio::process::Command;
use uuid::Uuid;

use super::{WAIT_TIMEOUT, publish_sample_taken};

/// A database, and the URL by which each task reaches it.
pub struct Database {
    pub name: String,
    pub admin: String,
}

impl Database {
    /// Runs the SQL of postgres.md as the administrator of a hosted database, who is no superuser.
    pub async fn new() -> anyhow::Result<Self> {
        let postgres = Postgres::shared().await?;
        let name = format!("tasks_{}", Uuid::now_v7().simple());
        let mut db = PgConnection::connect(&postgres.url("postgres")).await?;
        let become_administrator =
            format!("CREATE ROLE {name} CREATEROLE CREATEDB; SET ROLE {name}");
        execute(&mut db, become_administrator).await?;

        for statement in statements_from("docs/postgres.md", "CREATE ROLE shipping_migrate")? {
            let statement = statement.replace("shipping", &name).replace('…', "secret");
            execute(&mut db, statement).await?;
        }
        let admin = postgres.url(&name);
        Ok(Self { name, admin })
    }

    /// Creates the template's tables, and grants the privileges, as the migration's Job does.
    async fn migrate(&self) -> anyhow::Result<()> {
        let migrated = Command::new(program(TEMPLATE).await?)
            .arg("migrate")
            .env("DATABASE_URL", self.url("migrate"))
            .output()
            .await?;
        ensure!(
            migrated.status.success(),
            "{}",
            String::from_utf8_lossy(&migrated.stderr)
        );
        run_grants(&self.url("migrate")).await
    }

    async fn connect(&self, task: &str) -> sqlx::Result<PgConnection> {
        PgConnection::connect(&self.url(task)).await
    }

    pub fn url(&self, task: &str) -> String {
        let server = self.admin.rsplit('@').next().unwrap_or_default();
        format!("postgres://{}_{task}:secret@{server}", self.name)
    }
}

/// Returns the lines of a code block in a page, from the line that begins with `start`.
fn statements_from(path: &str, start: &str) -> anyhow::Result<Vec<String>> {
    let page = std::fs::read_to_string(workspace().join(path))?;
    let statements: Vec<String> = page
        .lines()
        .map(str::trim)
        .skip_while(|line| !line.starts_with(start))
        .take_while(|line| *line != "```")
        .map(str::to_owned)
        .collect();
    ensure!(!statements.is_empty(), "{path} lacks {start}");
    Ok(statements)
}

async fn execute(db: &mut PgConnection, sql: String) -> sqlx::Result<()> {
    sqlx::raw_sql(AssertSqlSafe(sql))
        .execute(db)
        .await
        .map(drop)
}

async fn assert_denied(database: &Database, task: &str, statement: &str) -> anyhow::Result<()> {
    let mut db = database.connect(task).await?;
    let refused = execute(&mut db, statement.to_owned()).await.err();
    let code = refused
        .as_ref()
        .and_then(|error| error.as_database_error()?.code());
    assert_eq!(
        code.as_deref(),
        Some("42501"),
        "{task}: {statement}: {refused:?}"
    );
    Ok(())
}

/// Statements that each role must be denied.
const DENIED: [(&str, &str); 10] = [
    ("run", "CREATE TABLE more ()"),
    ("run", "ALTER TABLE parcels ADD more int"),
    ("run", "DELETE FROM operator_actions"),
    ("relay", "SELECT FROM parcels"),
    ("relay", "DELETE FROM outbox_events"),
    (
        "relay",
        "INSERT INTO outbox_source (stream, subject_prefix, source) VALUES ('A', 'a', '/a')",
    ),
    ("operate", "DELETE FROM parcels"),
    (
        "operate",
        "INSERT INTO parcels (id) VALUES (gen_random_uuid())",
    ),
    ("operate", "DELETE FROM operator_actions"),
    ("migrate", "CREATE ROLE more"),
];

/// Each kind of outboxctl's statements.
const OPERATE: [&str; 20] = [
    "status",
    "audit",
    "incidents list",
    "replay --since 1h --yes",
    "incidents resolve stream_shared --yes",
    "dead-letters list",
    "list",
    "requeue --all-failed --yes",
    "release a-relay --yes",
    "purge --older-than 1ms --yes",
    "dead-letters retry --type SampleTaken --yes",
    "dead-letters discard --type SampleTaken --yes",
    "parked retry --all --yes",
    "parked discard --all --yes",
    "ignore SampleLost --subscription template-service --yes",
    "timeouts cancel --type Reminder --yes",
    "incidents resolve outbox_rolled_back --yes",
    "republish --yes",
    "erase parcel unknown --yes",
    "incidents resolve stream_purged --yes",
];

#[tokio::test]
#[ignore = "needs psql"]
async fn each_task_has_a_role_that_can_do_its_work_and_nothing_else() -> anyhow::Result<()> {
    let nats = Nats::start().await?;
    let database = Database::new().await?;
    database.migrate().await?;

    let run = database.url("run");
    let relay = database.url("relay");
    let settings = [
        ("DATABASE_URL", &*run),
        ("NATS_URL", nats.url()),
        ("MIGRATE", "off"),
        ("RELAY", "off"),
        ("STREAM_MAX_AGE", "1d"),
    ];
    let relay = Service::start(
        "outbox-relay",
        &[
            ("DATABASE_URL", &relay),
            ("MAINTENANCE", "off"),
            ("NATS_URL", nats.url()),
        ],
    )
    .await?;
    // The relay is first, and must leave the stream to the service, which has the stream's settings.
    await_reason(&relay, "stream PARCELS does not exist").await;
    let service = Service::start(TEMPLATE, &settings).await?;
    let [parcel, sample] = [Uuid::now_v7(), Uuid::now_v7()];
    publish_sample_taken(&nats, Uuid::now_v7(), sample).await?;
    for program in [&service, &relay] {
        program.wait_until_ready(WAIT_TIMEOUT).await?;
    }
    http_client()
        .put(service.url(&format!("/parcels/{parcel}")))
        .json(&serde_json::json!({"reference": "A-1"}))
        .send()
        .await?
        .error_for_status()?;
    let db = PgPool::connect(&database.admin).await?;
    await_rows(
        &db,
        "SELECT count(*) FROM outbox_deliveries WHERE published_at IS NOT NULL",
        &["2"],
    )
    .await;
    let stream = nats.jetstream().await?.get_stream("PARCELS").await?;
    assert_eq!(stream.cached_info().config.max_age.as_secs(), 24 * 3600);
    for command in OPERATE {
        let mut outboxctl = Command::from(isolated_command(program("outboxctl").await?));
        outboxctl
            .env("DATABASE_URL", database.url("operate"))
            .env("NATS_URL", nats.url());
        let output = outboxctl.args(command.split(' ')).output().await?;
        let text =
            String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        // An erasure that has run to its end still exits with 1 if the aggregate is unknown.
        let has_run = output.status.success() || text.contains("no database knows parcel/unknown");
        assert!(has_run, "{command}: {text}");
    }
    for program in [&service, &relay] {
        assert!(
            !program.log().contains("permission denied"),
            "{}",
            program.log_tail()
        );
    }

    // PostgreSQL hides from the service's role when the transaction of another role has begun.
    let mut report = PgConnection::connect(&database.url("operate")).await?;
    let snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM parcels";
    execute(&mut report, snapshot.to_owned()).await?;
    await_admin(&service, "/metrics", |page| {
        let mut lines = page.body.lines();
        let age = lines.find_map(|line| line.strip_prefix("outbox_snapshot_age_seconds "));
        age.is_some_and(|age| age.parse::<f64>().unwrap() > 5.0)
    })
    .await;
    report.close().await?;

    // A later migration adds a table, and the service uses it before the next grant.
    for (task, statement) in [
        ("migrate", "CREATE TABLE later (id bigserial)"),
        ("run", "INSERT INTO later DEFAULT VALUES"),
    ] {
        execute(
            &mut PgConnection::connect(&database.url(task)).await?,
            statement.to_owned(),
        )
        .await?;
    }
    for (task, statement) in DENIED {
        assert_denied(&database, task, statement).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs psql"]
async fn an_operator_cannot_rewrite_who_has_done_what() -> anyhow::Result<()> {
    let database = Database::new().await?;
    database.migrate().await?;
    // The migration Job must also revoke the wider privileges that an existing deployment may have.
    let old_grant = format!(
        "GRANT INSERT, UPDATE ON operator_actions TO {}_operate",
        database.name
    );
    execute(&mut database.connect("migrate").await?, old_grant).await?;
    database.migrate().await?;

    for (column, value) in [
        ("action_id", "gen_random_uuid()"),
        ("operator", "'bob'"),
        ("database_user", "'bob'"),
        ("command", "'requeue'"),
        ("started_at", "'2020-01-01'"),
    ] {
        let rewrite = format!("UPDATE operator_actions SET {column} = {value}");
        assert_denied(&database, "operate", &rewrite).await?;
    }
    for (column, value) in [("database_user", "'bob'"), ("started_at", "'2020-01-01'")] {
        let forge = format!(
            "INSERT INTO operator_actions (action_id, operator, command, details, {column})
             VALUES (gen_random_uuid(), 'bob', 'purge', '{{}}', {value})"
        );
        assert_denied(&database, "operate", &forge).await?;
    }
    Ok(())
}

/// Follows two rotations of secrets.md, as an administrator who is no superuser.
#[tokio::test]
#[ignore = "needs psql"]
async fn a_rotation_locks_out_a_thief_who_is_connected() -> anyhow::Result<()> {
    let database = Database::new().await?;
    database.migrate().await?;
    let name = &database.name;
    let mut admin = PgConnection::connect(&database.admin).await?;
    execute(&mut admin, format!("SET SESSION AUTHORIZATION {name}")).await?;
    let mut follow = async |start: &str, login: &str| {
        for statement in statements_from("docs/secrets.md", start)? {
            let statement = statement
                .replace("shipping_run", &format!("{name}_{login}"))
                .replace('…', "secret");
            execute(&mut admin, statement).await?;
        }
        anyhow::Ok(())
    };
    follow("CREATE ROLE shipping_run_2", "run").await?;

    let write = || "DELETE FROM parcels".to_owned();
    let mut thieves = Vec::new();
    for login in ["run", "run_2"] {
        let mut thief = database.connect(login).await?;
        execute(
            &mut thief,
            format!("SELECT lo_create(0); SET ROLE {name}_run"),
        )
        .await?;
        execute(&mut thief, write()).await?;
        thieves.push(thief);
    }

    for (login, mut thief) in std::iter::zip(["run", "run_2"], thieves) {
        follow("GRANT shipping_run TO", login).await?;
        let has_ended = async || execute(&mut thief, write()).await.is_err();
        await_eq(&format!("{login} writes no more"), true, has_ended).await;
        assert!(database.connect(login).await.is_err(), "{login} can log in");
    }
    follow("DROP OWNED BY shipping_run_2", "run").await
}

/// The runbook has an operator run the command in the service's own pod, where `DATABASE_URL` names
/// a file with the URL of the role `run`.
#[tokio::test]
#[ignore = "needs psql"]
async fn only_the_role_of_the_service_can_write_a_payment_off() -> anyhow::Result<()> {
    let database = Database::new().await?;
    let folder = tempfile::tempdir()?;
    let run_as = async |task: &str, arguments: &str| {
        let secret = folder.path().join(task);
        std::fs::write(&secret, database.url(task))?;
        let output = Command::from(isolated_command(program("payment-service").await?))
            .args(arguments.split(' '))
            .env("DATABASE_URL", format!("file:{}", secret.display()))
            .output()
            .await?;
        let text =
            String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        anyhow::Ok((output.status.success(), text.into_owned()))
    };
    let (is_migrated, text) = run_as("migrate", "migrate").await?;
    ensure!(is_migrated, text);
    run_grants(&database.url("migrate")).await?;

    let [charge, payment] = [Uuid::now_v7(), Uuid::now_v7()];
    let problems = format!(
        "INSERT INTO charge_intents (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, is_dead_letter)
         VALUES ('{charge}', gen_random_uuid(), 100, 'EUR', '42', 1, true);
         INSERT INTO payments (id, order_id, status, amount, currency, charge_id, version, refund_requested_at, refund_error)
         VALUES ('{payment}', gen_random_uuid(), 'captured', 100, 'EUR', 'pi_1', 1, now(), 'charge_disputed')"
    );
    execute(&mut PgConnection::connect(&database.admin).await?, problems).await?;

    let page = std::fs::read_to_string(workspace().join("docs/rare/refunds.md"))?;
    let in_pod = "kubectl exec deploy/payment-service -- payment-service ";
    let commands: Vec<&str> = page
        .lines()
        .filter_map(|line| line.trim().strip_prefix(in_pod))
        .collect();
    assert_eq!(commands.len(), 2);
    for id in [charge, payment] {
        for command in &commands {
            let arguments = command.replace("\"$PAYMENT_ID\"", &id.to_string());
            let (succeeded, text) = run_as("operate", &arguments).await?;
            ensure!(!succeeded && text.contains("permission denied"), text);
            let (succeeded, text) = run_as("run", &arguments).await?;
            ensure!(succeeded, text);
        }
    }
    let db = PgPool::connect(&database.admin).await?;
    await_rows(&db, "SELECT * FROM outboxctl_problems()", &[]).await;
    Ok(())
}
