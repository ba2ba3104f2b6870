//! PostgreSQL servers and databases.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::Context;
use reqwest::Url;
use rustix::process::Signal;
use sqlx::{AssertSqlSafe, Connection, PgConnection};
use tokio::sync::OnceCell;
use uuid::Uuid;

#[cfg(feature = "docker")]
use crate::docker::Image;
use crate::download::Download;
use crate::find::{Installed, run};
use crate::host::{as_server_user, chown_to_server, free_port, private_folder};
use crate::reaper::{Folder, reaped_command};
use crate::server::Server;
use crate::shell::check_postgres_variables;
use crate::source::{Kind, Source};
use crate::wait::wait_until;

pub(crate) static KIND: Kind = Kind {
    url_variable: "E2E_DATABASE_URL",
    #[cfg(feature = "docker")]
    image: Image {
        name: "postgres",
        tested_tag: "18.6-alpine",
        newest_tag: "alpine",
        port: 5432,
    },
    installed: Installed {
        name: "postgres",
        min_version: (15, 0),
        siblings: &["initdb"],
        search_roots: &["/usr/lib/postgresql", "/usr/local/opt", "/opt/homebrew/opt"],
    },
    download: Download {
        folder: "postgresql",
        script: include_str!("../download/postgresql.sh"),
    },
    source: OnceCell::const_new(),
};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Every test may read the write-ahead log, and all at once. A session that a test left half open
/// lives for a minute.
const SETTINGS: [&str; 4] = [
    "max_connections=500",
    "wal_level=logical",
    "max_wal_senders=100",
    "max_replication_slots=100",
];

/// The shared server is never crashed, and holds hundreds of databases that are used for seconds.
const SHARED_SETTINGS: [&str; 5] = [
    "shared_preload_libraries=plpgsql",
    "shared_buffers=32MB",
    "fsync=off",
    "full_page_writes=off",
    "autovacuum=off",
];

/// A plain password, stored as MD5: SCRAM costs more CPU than the rest of a new connection.
const INITDB_ARGUMENTS: &str =
    "--auth-host password --auth-local md5 --encoding UTF8 --no-locale --no-sync";

/// The value of `LC_ALL` for PostgreSQL's programs. If the shell names no locale, Homebrew's build
/// asks macOS for one. That starts a thread, and the server exits with "postmaster became
/// multithreaded during startup".
const LOCALE: &str = "C";

/// Random, because any user of this machine can reach the port, and a superuser can run programs.
static PASSWORD: LazyLock<String> = LazyLock::new(|| Uuid::new_v4().simple().to_string());

/// A PostgreSQL server. Removed on drop, unless it is external.
#[derive(Debug)]
pub struct Postgres {
    admin: Url,
    server: Server,
    pub(crate) is_shared: bool,
}

impl Postgres {
    /// Returns the process-wide server, starting it on first use.
    pub async fn shared() -> anyhow::Result<&'static Self> {
        static SHARED: OnceCell<Postgres> = OnceCell::const_new();
        let start = async || {
            let threads = std::env::var("RUST_TEST_THREADS")
                .ok()
                .and_then(|it| it.parse().ok());
            let connections = format!("max_connections={}", 100 * threads.unwrap_or(0).max(5));
            let postgres =
                Self::get_with(&[&SHARED_SETTINGS[..], &[&connections]].concat()).await?;
            Ok(Self {
                is_shared: true,
                ..postgres
            })
        };
        SHARED.get_or_try_init(start).await
    }

    /// Uses the configured external server, or starts one.
    pub async fn get() -> anyhow::Result<Self> {
        Self::get_with(&[]).await
    }

    async fn get_with(settings: &[&str]) -> anyhow::Result<Self> {
        match KIND.external_url()? {
            Some(url) => Self::at(&url, Server::External).await,
            None => Self::start_with(settings).await,
        }
    }

    /// Starts a dedicated server, which tests can stop and freeze.
    pub async fn start() -> anyhow::Result<Self> {
        Self::start_with(&[]).await
    }

    /// Starts a dedicated server with settings such as `wal_level=replica`.
    pub async fn start_with(settings: &[&str]) -> anyhow::Result<Self> {
        check_postgres_variables()?;
        Self::start_from(KIND.source().await?, settings).await
    }

    /// Starts a dedicated local server, which can have a standby.
    pub async fn start_program() -> anyhow::Result<Self> {
        check_postgres_variables()?;
        Self::start_from(&Source::Program(KIND.program().await?), &[]).await
    }

    async fn start_from(source: &Source, settings: &[&str]) -> anyhow::Result<Self> {
        let settings: Vec<String> = settings
            .iter()
            .map(|setting| (*setting).to_owned())
            .collect();
        let password = PASSWORD.as_str();
        let port = free_port();
        let server = match source {
            #[cfg(feature = "docker")]
            Source::Image => run_image(port, &settings).await?,
            Source::Program(program) => run_program(program, port, settings).await?,
        };
        Self::at(
            &format!("postgres://postgres:{password}@127.0.0.1:{port}/postgres"),
            server,
        )
        .await
    }

    pub(crate) async fn at(url: &str, server: Server) -> anyhow::Result<Self> {
        let postgres = Self {
            admin: url.parse().context("the URL of PostgreSQL")?,
            server,
            is_shared: false,
        };
        postgres.wait_until_ready().await?;
        Ok(postgres)
    }

    async fn wait_until_ready(&self) -> anyhow::Result<()> {
        let ready = wait_until(START_TIMEOUT, "PostgreSQL responds", async || {
            self.connect().await?.ping().await
        });
        self.server.wait_until(ready).await
    }

    pub(crate) async fn connect(&self) -> sqlx::Result<PgConnection> {
        PgConnection::connect(self.admin.as_str()).await
    }

    /// Creates an empty database whose name begins with `prefix`, and returns its URL.
    pub async fn create_database(&self, prefix: &str) -> anyhow::Result<String> {
        self.create_database_with(prefix, "").await
    }

    /// `options` are those of `CREATE DATABASE`.
    pub(crate) async fn create_database_with(
        &self,
        prefix: &str,
        options: &str,
    ) -> anyhow::Result<String> {
        let name = format!("{prefix:.30}_{}", Uuid::now_v7().simple());
        let mut admin = self.connect().await?;
        let create = AssertSqlSafe(format!(r#"CREATE DATABASE "{name}" {options}"#));
        sqlx::query(create).execute(&mut admin).await?;
        limit_lock_waits(&mut admin, &name).await?;
        Ok(self.url(&name))
    }

    /// Creates the database unless it exists, and returns its URL.
    pub async fn ensure_database(&self, name: &str) -> anyhow::Result<String> {
        let mut admin = self.connect().await?;
        let find = sqlx::query("SELECT FROM pg_database WHERE datname = $1").bind(name);
        if find.fetch_optional(&mut admin).await?.is_none() {
            let create = AssertSqlSafe(format!(r#"CREATE DATABASE "{name}""#));
            sqlx::query(create).execute(&mut admin).await?;
        }
        Ok(self.url(name))
    }

    /// The host and port that it listens on.
    pub fn address(&self) -> String {
        format!(
            "{}:{}",
            self.admin.host_str().unwrap_or("localhost"),
            self.port()
        )
    }

    /// The port that it listens on.
    pub fn port(&self) -> u16 {
        self.admin.port().unwrap_or(5432)
    }

    /// The superuser URL of `database`.
    pub fn url(&self, database: &str) -> String {
        let mut url = self.admin.clone();
        url.set_path(database);
        url.into()
    }

    pub(crate) fn url_at(&self, port: u16) -> anyhow::Result<String> {
        let mut url = self.admin.clone();
        url.set_port(Some(port))
            .ok()
            .context("the URL can have a port")?;
        Ok(url.into())
    }

    /// The data folder or container id. `None` for an external server.
    pub fn resource(&self) -> Option<String> {
        self.server.resource()
    }

    /// Stops the server immediately. The next start runs crash recovery.
    pub async fn kill(&self) -> anyhow::Result<()> {
        self.server.stop(Signal::QUIT).await
    }

    /// Stops it gracefully: transactions are rolled back and connections closed.
    pub async fn stop(&self) -> anyhow::Result<()> {
        self.server.stop(Signal::INT).await
    }

    /// Restarts a stopped server with the same port and data.
    pub async fn restart(&self) -> anyhow::Result<()> {
        self.server.restart().await?;
        self.wait_until_ready().await
    }

    /// Suspends the process, leaving its connections open.
    pub async fn freeze(&self) -> anyhow::Result<()> {
        self.server.freeze().await
    }

    /// Resumes the frozen process.
    pub async fn thaw(&self) -> anyhow::Result<()> {
        self.server.thaw().await
    }
}

/// Without this limit, a test that waits for a lock of its own would never end.
pub(crate) async fn limit_lock_waits(admin: &mut PgConnection, database: &str) -> sqlx::Result<()> {
    let limit = format!(r#"ALTER DATABASE "{database}" SET lock_timeout = '2min'"#);
    sqlx::query(AssertSqlSafe(limit))
        .execute(admin)
        .await
        .map(drop)
}

/// Creates an empty database whose name begins with `prefix`, and returns its URL. All tests of a
/// process share one server.
pub async fn new_database(prefix: &str) -> anyhow::Result<String> {
    Postgres::shared().await?.create_database(prefix).await
}

#[cfg(feature = "docker")]
async fn run_image(port: u16, settings: &[String]) -> anyhow::Result<Server> {
    let environment = [
        ("POSTGRES_PASSWORD", PASSWORD.as_str()),
        ("POSTGRES_HOST_AUTH_METHOD", "password"),
        ("POSTGRES_INITDB_ARGS", INITDB_ARGUMENTS),
    ];
    let mut arguments = vec!["postgres"];
    arguments.extend(
        SETTINGS
            .into_iter()
            .chain(settings.iter().map(String::as_str))
            .flat_map(|setting| ["-c", setting]),
    );
    let container = KIND.image.start(port, &environment, &arguments).await?;
    Ok(Server::Container(container))
}

async fn run_program(postgres: &Path, port: u16, settings: Vec<String>) -> anyhow::Result<Server> {
    // A copy is several times faster than initdb.
    static EMPTY_CLUSTER: OnceCell<Folder> = OnceCell::const_new();
    let empty = EMPTY_CLUSTER.get_or_try_init(|| initdb(postgres)).await?;
    let folder = private_folder("postgres")?;
    let data = folder.path().join("data");
    let mut copy = Command::new("cp");
    copy.arg("-Rp").arg(empty.path().join("data")).arg(&data);
    run(copy).await?;
    serve(postgres, folder, data, port, settings)
}

async fn initdb(postgres: &Path) -> anyhow::Result<Folder> {
    let folder = private_folder("initdb")?;
    let data = folder.path().join("data");
    let password_file = folder.path().join("password");
    std::fs::write(&password_file, &*PASSWORD)?;
    chown_to_server(&password_file)?;

    let mut initdb = Command::new(postgres.with_file_name("initdb"));
    initdb
        .args(["--username", "postgres"])
        .args(INITDB_ARGUMENTS.split(' '));
    initdb
        .arg("--pwfile")
        .arg(&password_file)
        .arg("--pgdata")
        .arg(&data)
        .env("LC_ALL", LOCALE)
        .current_dir(folder.path());
    as_server_user(&mut initdb);
    run(initdb).await?;
    Ok(folder)
}

/// Runs the server of the database cluster in `data`, which is in `folder`.
pub(crate) fn serve(
    postgres: &Path,
    folder: Folder,
    data: PathBuf,
    port: u16,
    settings: Vec<String>,
) -> anyhow::Result<Server> {
    let postgres = postgres.to_owned();
    Server::run(folder, move || {
        // QUIT is the fastest end that does not leave shared memory behind.
        let mut command = reaped_command(&postgres, "QUIT");
        command.env("LC_ALL", LOCALE);
        command.arg("-D").arg(&data).args([
            "-c",
            "listen_addresses=127.0.0.1",
            "-c",
            &format!("port={port}"),
        ]);
        command.args(["-c", "unix_socket_directories="]);
        SETTINGS
            .iter()
            .for_each(|setting| _ = command.args(["-c", setting]));
        settings
            .iter()
            .for_each(|setting| _ = command.args(["-c", setting]));
        command
    })
}
