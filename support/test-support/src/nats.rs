//! NATS servers with JetStream.

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use async_nats::jetstream;
use rustix::process::Signal;
use tokio::sync::{Mutex, OnceCell, OwnedMutexGuard};

#[cfg(feature = "docker")]
use crate::docker::Image;
use crate::download::Download;
use crate::find::Installed;
use crate::host::{free_port, private_folder};
use crate::reaper::reaped_command;
use crate::server::Server;
use crate::source::{Kind, Source};
use crate::wait::wait_until;

static KIND: Kind = Kind {
    url_variable: "E2E_NATS_URL",
    #[cfg(feature = "docker")]
    image: Image {
        name: "nats",
        tag: "2.15-alpine",
        port: 4222,
    },
    installed: Installed {
        name: "nats-server",
        min_version: (2, 12),
        siblings: &[],
        search_roots: &[],
    },
    download: Download {
        folder: "nats-2.15.1",
        script: include_str!("../download/nats.sh"),
    },
    source: OnceCell::const_new(),
};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts the server in `$@`, after the script of [`Nats::before_next_start`].
const ENTRYPOINT: &str = r#"set -e; if [ -f hook ]; then sh -e hook; rm hook; fi; if [ -f nats.conf ]; then set -- "$@" -c nats.conf; fi
       exec "$@" --jetstream --store_dir "$PWD/store""#;

/// A NATS server with JetStream. Removed on drop, unless it is external.
#[derive(Debug)]
pub struct Nats {
    url: String,
    server: Server,
    _exclusive: Option<OwnedMutexGuard<()>>,
}

impl Nats {
    /// Returns the process-wide server, starting it on first use.
    pub async fn shared() -> anyhow::Result<&'static Self> {
        static SHARED: OnceCell<Nats> = OnceCell::const_new();
        SHARED.get_or_try_init(Self::get).await
    }

    /// Uses the configured external server, or starts one.
    pub async fn get() -> anyhow::Result<Self> {
        match KIND.external_url()? {
            Some(url) => Self::at(url, Server::External).await,
            None => Self::start().await,
        }
    }

    /// Returns a server without these streams. On an external server, deletes them and serializes
    /// the tests.
    pub async fn without_streams(streams: &[&str]) -> anyhow::Result<Self> {
        static EXTERNAL: LazyLock<Arc<Mutex<()>>> = LazyLock::new(Arc::default);
        let mut nats = Self::get().await?;
        if let Server::External = nats.server {
            nats._exclusive = Some(EXTERNAL.clone().lock_owned().await);
            nats.delete_streams(streams).await?;
        }
        Ok(nats)
    }

    /// Starts a dedicated server, which tests can stop and freeze.
    pub async fn start() -> anyhow::Result<Self> {
        let port = free_port();
        let server = match KIND.source().await? {
            #[cfg(feature = "docker")]
            Source::Image => Server::Container(
                KIND.image
                    .start(port, &[], &["sh", "-c", ENTRYPOINT, "sh", "nats-server"])
                    .await?,
            ),
            Source::Program(program) => run_program(program, port, vec![])?,
        };
        Self::at(format!("nats://127.0.0.1:{port}"), server).await
    }

    /// Starts a dedicated server with this configuration.
    pub async fn start_with(config: &str) -> anyhow::Result<Self> {
        let nats = Self::start().await?;
        nats.before_next_start(&format!("cat > nats.conf <<'CONFIG'\n{config}\nCONFIG"))
            .await?;
        nats.stop().await?;
        nats.restart().await?;
        Ok(nats)
    }

    /// Starts a local server with this configuration, without waiting: it may need credentials.
    pub async fn start_secured(config: &Path) -> anyhow::Result<Self> {
        let port = free_port();
        let flags = vec!["-c".to_owned(), config.display().to_string()];
        let server = run_program(&KIND.program().await?, port, flags)?;
        Ok(Self {
            url: format!("nats://127.0.0.1:{port}"),
            server,
            _exclusive: None,
        })
    }

    /// Starts a cluster with nodes `node-0`, `node-1` and so on.
    pub async fn cluster(size: usize) -> anyhow::Result<Vec<Self>> {
        let program = KIND.program().await?;
        let route = |port: &u16| format!("nats://127.0.0.1:{port}");
        let route_ports: Vec<u16> = (0..size).map(|_| free_port()).collect();
        let routes = route_ports.iter().map(route).collect::<Vec<_>>().join(",");
        let mut nodes = Vec::new();
        for (number, route_port) in route_ports.iter().enumerate() {
            let name = format!("node-{number}");
            let own = route(route_port);
            let flags = [
                "--server_name",
                &name,
                "--cluster_name",
                "cluster",
                "--cluster",
                &own,
                "--routes",
                &routes,
            ];
            let port = free_port();
            let server = run_program(&program, port, flags.map(str::to_owned).to_vec())?;
            nodes.push(Self {
                url: format!("nats://127.0.0.1:{port}"),
                server,
                _exclusive: None,
            });
        }
        for node in &nodes {
            node.wait_until_ready().await?;
        }
        Ok(nodes)
    }

    async fn at(url: String, server: Server) -> anyhow::Result<Self> {
        let nats = Self {
            url,
            server,
            _exclusive: None,
        };
        nats.wait_until_ready().await?;
        Ok(nats)
    }

    async fn wait_until_ready(&self) -> anyhow::Result<()> {
        let ready = wait_until(START_TIMEOUT, "NATS responds with JetStream", async || {
            self.jetstream().await?.query_account().await?;
            anyhow::Ok(())
        });
        self.server.wait_until(ready).await
    }

    async fn delete_streams(&self, streams: &[&str]) -> anyhow::Result<()> {
        let jetstream = self.jetstream().await?;
        for stream in streams {
            if jetstream.get_stream(stream).await.is_ok() {
                jetstream.delete_stream(stream).await?;
            }
        }
        Ok(())
    }

    /// Opens a JetStream connection.
    pub async fn jetstream(&self) -> anyhow::Result<jetstream::Context> {
        Ok(jetstream::new(
            Box::pin(async_nats::connect(&self.url)).await?,
        ))
    }

    /// The server's URL.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The data folder or container id. `None` for an external server.
    pub fn resource(&self) -> Option<String> {
        self.server.resource()
    }

    /// Schedules a shell script that edits the folder `store`. It is part of the next start,
    /// because nothing can run in a stopped container.
    pub(crate) async fn before_next_start(&self, script: &str) -> anyhow::Result<()> {
        let command = format!("cat >hook <<'HOOK'\n{script}\nHOOK");
        self.server.shell(&command).await
    }

    /// Removes the files of a durable from the running server, as a deletion does that races with
    /// its creation.
    pub async fn remove_durable_files(&self, stream: &str, durable: &str) -> anyhow::Result<()> {
        self.server
            .shell(&format!(
                "mv store/jetstream/*/streams/{stream}/obs/{durable} removed"
            ))
            .await
    }

    /// Kills the server with SIGKILL.
    pub async fn kill(&self) -> anyhow::Result<()> {
        self.server.stop(Signal::KILL).await
    }

    /// Stops it gracefully.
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

fn run_program(nats_server: &Path, port: u16, flags: Vec<String>) -> anyhow::Result<Server> {
    let folder = private_folder("nats")?;
    let nats_server = nats_server.to_owned();
    Server::run(folder, move || {
        let mut command = reaped_command(Path::new("sh"), "KILL");
        command.args(["-c", ENTRYPOINT, "sh"]).arg(&nats_server);
        command
            .args(["--addr", "127.0.0.1", "--port", &port.to_string()])
            .args(&flags);
        command
    })
}
