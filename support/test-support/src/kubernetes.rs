//! The control plane of Kubernetes on loopback. It has no nodes, so no container runs: a test reports
//! the status of its pods itself.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use uuid::Uuid;

use crate::download::Download;
use crate::find::{Installed, run};
use crate::host::{chown_to_server, free_port, private_folder};
use crate::reaper::{Folder, reaped_command};
use crate::server::Server;
use crate::wait::wait_until;

static INSTALLED: Installed = Installed {
    name: "kube-apiserver",
    min_version: (1, 31),
    siblings: &["kube-controller-manager", "etcd", "kubectl"],
    search_roots: &[],
};
static DOWNLOAD: Download = Download {
    folder: "kubernetes",
    script: include_str!("../download/kubernetes.sh"),
};

const START_TIMEOUT: Duration = Duration::from_secs(120);

/// etcd, an API server and a controller manager. They stop on drop.
#[derive(Debug)]
pub struct Kubernetes {
    programs: PathBuf,
    _servers: Vec<Server>,
    files: Folder,
}

impl Kubernetes {
    /// Starts the control plane, and returns when its controllers run.
    pub async fn start() -> anyhow::Result<Self> {
        let api_server = match INSTALLED.find() {
            Ok(program) => program,
            Err(_) => DOWNLOAD.fetch(&INSTALLED).await?,
        };
        let [etcd_port, peer_port, api_port] = [(); 3].map(|()| free_port());
        let mut cluster = Self {
            programs: api_server.with_file_name(""),
            _servers: Vec::new(),
            files: private_folder("kubernetes")?,
        };
        write_credentials(cluster.files.path(), api_port).await?;
        // The commands below are split at spaces, which the folder's whole path may contain. Each
        // server runs in a folder beside this one.
        let name = cluster.files.path().file_name().unwrap_or_default();
        let files = format!("../{}", name.display());
        let etcd = format!("http://127.0.0.1:{etcd_port}");
        let commands = [
            format!(
                "etcd --listen-client-urls={etcd} --advertise-client-urls={etcd} --listen-peer-urls=http://127.0.0.1:{peer_port}"
            ),
            format!(
                "kube-apiserver --etcd-servers={etcd} --bind-address=127.0.0.1 --secure-port={api_port} --cert-dir=. \
                 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --service-cluster-ip-range=10.0.0.0/24 \
                 --token-auth-file={files}/tokens --anonymous-auth=false --service-account-issuer=test \
                 --service-account-key-file={files}/key --service-account-signing-key-file={files}/key"
            ),
            format!(
                "kube-controller-manager --kubeconfig={files}/config --leader-elect=false --secure-port=0"
            ),
        ];
        // What each program's start makes possible.
        let proofs = [
            None,
            Some("get --raw /readyz"),
            Some("get serviceaccount default"),
        ];
        for (command, proof) in std::iter::zip(commands, proofs) {
            let programs = cluster.programs.clone();
            let server = Server::run(private_folder("kubernetes")?, move || {
                let mut words = command.split_whitespace();
                let mut command =
                    reaped_command(&programs.join(words.next().unwrap_or_default()), "KILL");
                command.args(words);
                command
            })?;
            if let Some(proof) = proof {
                let arguments: Vec<&str> = proof.split(' ').collect();
                let ready = wait_until(START_TIMEOUT, proof, async || {
                    cluster.kubectl(&arguments).await.map(drop)
                });
                server.wait_until(ready).await?;
            }
            cluster._servers.push(server);
        }
        Ok(cluster)
    }

    /// A command whose `kubectl` reaches this cluster, in the namespace `default`.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new(program);
        command
            .env("PATH", format!("{}:{path}", self.programs.display()))
            .env("KUBECONFIG", self.files.path().join("config"))
            .env("KUBECACHEDIR", self.files.path().join("cache"));
        command
    }

    /// Runs `kubectl`, and returns its output.
    pub async fn kubectl(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut kubectl = self.command("kubectl");
        kubectl.args(arguments);
        Ok(String::from_utf8(run(kubectl).await?.stdout)?)
    }
}

/// The token is random, because any user of this machine can reach the port.
async fn write_credentials(folder: &Path, api_port: u16) -> anyhow::Result<()> {
    let token = Uuid::new_v4();
    std::fs::write(
        folder.join("tokens"),
        format!("{token},admin,admin,system:masters"),
    )?;
    let server = format!("https://127.0.0.1:{api_port}");
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "test",
        "clusters": [{"name": "test", "cluster": {"server": server, "insecure-skip-tls-verify": true}}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    });
    std::fs::write(folder.join("config"), config.to_string())?;
    let mut openssl = Command::new("openssl");
    openssl.args(["genrsa", "-out"]).arg(folder.join("key"));
    run(openssl).await?;
    for file in ["tokens", "config", "key"] {
        chown_to_server(&folder.join(file))?;
    }
    Ok(())
}
