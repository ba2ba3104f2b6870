//! NATS brokers with JetStream: a single server, or a cluster of three.

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Context;
use async_nats::jetstream;
use futures::future::try_join_all;
use rustix::process::Signal;
use tokio::sync::{Mutex, OnceCell, OwnedMutexGuard};

#[cfg(feature = "docker")]
use crate::docker::Image;
use crate::download::Download;
use crate::find::Installed;
use crate::host::{chown_to_server, free_port, private_folder};
use crate::reaper::reaped_command;
use crate::server::Server;
use crate::source::{Kind, Source};
use crate::wait::wait_until;

static KIND: Kind = Kind {
    url_variable: "E2E_NATS_URL",
    #[cfg(feature = "docker")]
    image: Image {
        name: "nats",
        tested_tag: "2.15.1-alpine",
        newest_tag: "2-alpine",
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
       echo $$ >pid; exec "$@" --jetstream --store_dir "$PWD/store""#;

pub(crate) const CLUSTER_SIZE: usize = 3;

/// A NATS broker with JetStream. Removed on drop, unless it is external.
///
/// If the broker is a cluster, each fault hits all of its servers. [`Nats::nodes`] lets you choose
/// one.
#[derive(Debug)]
pub struct Nats {
    /// The URLs of all nodes, with commas between them.
    url: String,
    nodes: Vec<Node>,
    _exclusive: Option<OwnedMutexGuard<()>>,
}

#[derive(Debug, Clone)]
struct Node {
    url: String,
    /// Only the servers of a cluster have one.
    monitoring_port: Option<u16>,
    server: Arc<Server>,
}

impl Node {
    fn local(port: u16, server: Server) -> Self {
        Self {
            url: format!("nats://127.0.0.1:{port}"),
            monitoring_port: None,
            server: Arc::new(server),
        }
    }
}

/// Returns true if `E2E_BROKER=cluster` asks the tests to use three servers in place of one.
pub(crate) fn broker_is_cluster() -> bool {
    std::env::var("E2E_BROKER").as_deref() == Ok("cluster")
}

impl Nats {
    /// Returns the process-wide broker, starting it on first use.
    pub async fn shared() -> anyhow::Result<&'static Self> {
        static SHARED: OnceCell<Nats> = OnceCell::const_new();
        SHARED.get_or_try_init(Self::get).await
    }

    /// Uses the configured external server, or starts one.
    pub async fn get() -> anyhow::Result<Self> {
        match KIND.external_url()? {
            Some(url) => {
                let server = Arc::new(Server::External);
                let nats = Self::of(vec![Node {
                    url,
                    monitoring_port: None,
                    server,
                }]);
                nats.wait_until_ready().await?;
                Ok(nats)
            }
            None => Self::start().await,
        }
    }

    /// Returns a server without these streams. On an external server, deletes them and serializes
    /// the tests.
    pub async fn without_streams(streams: &[&str]) -> anyhow::Result<Self> {
        static EXTERNAL: LazyLock<Arc<Mutex<()>>> = LazyLock::new(Arc::default);
        let mut nats = Self::get().await?;
        if let Server::External = *nats.nodes[0].server {
            nats._exclusive = Some(EXTERNAL.clone().lock_owned().await);
            nats.delete_streams(streams).await?;
        }
        Ok(nats)
    }

    /// Starts a dedicated broker, which tests can stop and freeze. `E2E_BROKER` says whether it is a
    /// cluster.
    pub async fn start() -> anyhow::Result<Self> {
        Self::start_with("").await
    }

    /// Like [`Nats::start`], with this configuration for each server.
    pub async fn start_with(config: &str) -> anyhow::Result<Self> {
        if broker_is_cluster() {
            Self::cluster(config).await
        } else {
            Self::single(config).await
        }
    }

    /// Starts a single server with this configuration, which may be empty.
    pub async fn single(config: &str) -> anyhow::Result<Self> {
        let port = free_port();
        let server = match KIND.source().await? {
            #[cfg(feature = "docker")]
            Source::Image => Server::Container(
                KIND.image
                    .start(port, &[], &["sh", "-c", ENTRYPOINT, "sh", "nats-server"])
                    .await?,
            ),
            Source::Program(program) => run_program(program, port, vec![], "")?,
        };
        let nats = Self::of(vec![Node::local(port, server)]);
        nats.wait_until_ready().await?;
        if !config.is_empty() {
            nats.restart_with(config).await?;
        }
        Ok(nats)
    }

    /// Starts a local server with this configuration, without waiting: it may need credentials.
    pub async fn start_secured(config: &Path) -> anyhow::Result<Self> {
        let port = free_port();
        let flags = vec!["-c".to_owned(), config.display().to_string()];
        let server = run_program(&KIND.program().await?, port, flags, "")?;
        Ok(Self::of(vec![Node::local(port, server)]))
    }

    /// Starts a cluster of three local servers with this configuration, which may be empty.
    pub async fn cluster(config: &str) -> anyhow::Result<Self> {
        let program = KIND.program().await?;
        let routes = [(); CLUSTER_SIZE].map(|()| format!("nats://127.0.0.1:{}", free_port()));
        let mut nodes = Vec::new();
        for (number, route) in routes.iter().enumerate() {
            let monitoring_port = free_port();
            // With `--no_advertise`, a client knows only the servers in its URL. Otherwise a client
            // behind a proxy would escape the proxy's faults by connecting to another server.
            let flags = format!(
                "--server_name {number} --cluster_name cluster --cluster {route} --routes {} --no_advertise --http_port {monitoring_port}",
                routes.join(",")
            );
            let flags = flags.split(' ').map(str::to_owned).collect();
            let port = free_port();
            let server = run_program(&program, port, flags, config)?;
            nodes.push(Node {
                monitoring_port: Some(monitoring_port),
                ..Node::local(port, server)
            });
        }
        let nats = Self::of(nodes);
        nats.wait_until_ready().await?;
        nats.wait_until_all_have_joined().await?;
        Ok(nats)
    }

    fn of(nodes: Vec<Node>) -> Self {
        let urls: Vec<&str> = nodes.iter().map(|node| &*node.url).collect();
        Self {
            url: urls.join(","),
            nodes,
            _exclusive: None,
        }
    }

    /// Each server by itself, so that you can connect to one, or give one a fault.
    pub fn nodes(&self) -> Vec<Self> {
        let alone = |node: &Node| Self::of(vec![node.clone()]);
        self.nodes.iter().map(alone).collect()
    }

    /// How many replicas a stream should have on this broker: one on each server.
    pub fn replicas(&self) -> usize {
        self.nodes.len()
    }

    /// The server of a cluster that leads `stream`, as an index into [`Nats::nodes`]. Waits for the
    /// election, if there is one.
    pub async fn leader_of(&self, stream: &str) -> anyhow::Result<usize> {
        wait_until(START_TIMEOUT, "the stream has a leader", async || {
            let stream = self.jetstream().await?.get_stream(stream).await?;
            let cluster = stream.cached_info().cluster.clone();
            let leader = cluster.and_then(|cluster| cluster.leader);
            anyhow::Ok(leader.context("it has none")?.parse()?)
        })
        .await
    }

    async fn wait_until_ready(&self) -> anyhow::Result<()> {
        for node in self.nodes() {
            let ready = wait_until(START_TIMEOUT, "NATS responds with JetStream", async || {
                node.jetstream().await?.query_account().await?;
                anyhow::Ok(())
            });
            node.nodes[0].server.wait_until(ready).await?;
        }
        Ok(())
    }

    /// A new cluster responds as soon as two servers have elected a leader. But it refuses a stream
    /// with three replicas until the leader has heard from the third.
    async fn wait_until_all_have_joined(&self) -> anyhow::Result<()> {
        let probe = jetstream::stream::Config {
            name: "PROBE".to_owned(),
            num_replicas: CLUSTER_SIZE,
            ..Default::default()
        };
        wait_until(START_TIMEOUT, "all servers have joined", async || {
            let jetstream = self.jetstream().await?;
            jetstream.create_stream(probe.clone()).await?;
            jetstream.delete_stream(&probe.name).await?;
            anyhow::Ok(())
        })
        .await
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

    /// Opens a connection to any of the servers.
    pub async fn client(&self) -> anyhow::Result<async_nats::Client> {
        let urls: Vec<&str> = self.url.split(',').collect();
        Ok(Box::pin(async_nats::connect(urls)).await?)
    }

    /// Opens a JetStream connection.
    pub async fn jetstream(&self) -> anyhow::Result<jetstream::Context> {
        Ok(jetstream::new(self.client().await?))
    }

    /// Looks a stream up, and panics if it does not exist.
    pub async fn stream(&self, name: &str) -> jetstream::stream::Stream {
        let jetstream = self.jetstream().await.expect("the broker responds");
        jetstream.get_stream(name).await.expect("the stream exists")
    }

    /// The value for `NATS_URL`, which lists every server.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The URL of the first server, for a proxy or a client that can take only one.
    pub fn first_url(&self) -> &str {
        &self.nodes[0].url
    }

    /// The first server's data folder or container id. `None` for an external server.
    pub fn resource(&self) -> Option<String> {
        self.nodes[0].server.resource()
    }

    /// Fails unless each server answers 200 on `/healthz`. The servers must belong to a cluster.
    pub async fn check_health(&self) -> anyhow::Result<()> {
        for node in &self.nodes {
            let port = node.monitoring_port.context("no monitoring port")?;
            let url = format!("http://127.0.0.1:{port}/healthz");
            let response = crate::http_client().get(url).send().await?;
            anyhow::ensure!(response.status() == 200, response.text().await?);
        }
        Ok(())
    }

    /// The log of the first server, which must be a local one.
    pub fn log(&self) -> anyhow::Result<String> {
        self.nodes[0].server.log()
    }

    /// Does something to all servers at once.
    async fn on_each<'a, F: Future<Output = anyhow::Result<()>>>(
        &'a self,
        action: impl Fn(&'a Server) -> F,
    ) -> anyhow::Result<()> {
        let actions: Vec<F> = self.nodes.iter().map(|node| action(&node.server)).collect();
        try_join_all(actions).await.map(drop)
    }

    /// Schedules a shell script that edits the folder `store`. It is part of the next start,
    /// because nothing can run in a stopped container.
    pub(crate) async fn before_next_start(&self, script: &str) -> anyhow::Result<()> {
        let command = format!("cat >hook <<'HOOK'\n{script}\nHOOK");
        self.on_each(|server| server.shell(&command)).await
    }

    /// Stops the broker gracefully, and starts it with this configuration.
    pub async fn restart_with(&self, config: &str) -> anyhow::Result<()> {
        self.before_next_start(&write_config(config)).await?;
        self.stop().await?;
        self.restart().await
    }

    /// Tells a broker that was started with a configuration to load this one, without a restart.
    pub async fn reload_with(&self, config: &str) -> anyhow::Result<()> {
        let command = format!("{}\nkill -HUP $(cat pid)", write_config(config));
        self.on_each(|server| server.shell(&command)).await
    }

    /// Removes the files of a durable from the running broker, as a deletion does that races with
    /// its creation.
    pub async fn remove_durable_files(&self, stream: &str, durable: &str) -> anyhow::Result<()> {
        let command = format!("mv store/jetstream/*/streams/{stream}/obs/{durable} removed");
        self.on_each(|server| server.shell(&command)).await
    }

    /// Kills the broker with SIGKILL.
    pub async fn kill(&self) -> anyhow::Result<()> {
        self.on_each(|server| server.stop(Signal::KILL)).await
    }

    /// Stops it gracefully.
    pub async fn stop(&self) -> anyhow::Result<()> {
        self.on_each(|server| server.stop(Signal::INT)).await
    }

    /// Restarts a stopped broker with the same ports and data.
    pub async fn restart(&self) -> anyhow::Result<()> {
        self.on_each(Server::restart).await?;
        self.wait_until_ready().await
    }

    /// Suspends the broker, leaving its connections open.
    pub async fn freeze(&self) -> anyhow::Result<()> {
        self.on_each(Server::freeze).await
    }

    /// Resumes the frozen broker.
    pub async fn thaw(&self) -> anyhow::Result<()> {
        self.on_each(Server::thaw).await
    }
}

/// Returns a script that writes a server's configuration file.
fn write_config(config: &str) -> String {
    format!("cat > nats.conf <<'CONFIG'\n{config}\nCONFIG")
}

fn run_program(
    nats_server: &Path,
    port: u16,
    flags: Vec<String>,
    config: &str,
) -> anyhow::Result<Server> {
    let folder = private_folder("nats")?;
    if !config.is_empty() {
        let file = folder.path().join("nats.conf");
        std::fs::write(&file, config)?;
        chown_to_server(&file)?;
    }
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
