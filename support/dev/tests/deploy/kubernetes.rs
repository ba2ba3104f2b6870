//! Releases go to a real API server and controller manager, in a restricted namespace with a quota.
//!
//! The cluster has no nodes. In the place of a kubelet, this test runs the containers of each Job on
//! this machine, with the secrets and files that the cluster holds. It declares all other pods ready.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Output, Stdio};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use test_support::{
    Kubernetes, Nats, TEMPLATE, await_rows, private_folder, program, service_folder, wait_until,
    workspace,
};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::WAIT_TIMEOUT;
use super::roles::Database;

const QUOTA: &str =
    "--hard=pods=30,requests.cpu=4,requests.memory=4Gi,limits.cpu=16,limits.memory=16Gi";

/// A pod with this image never starts.
const MISSING_IMAGE: &str = "shop:never-pushed";

struct Cluster(Kubernetes);

impl Cluster {
    async fn start() -> anyhow::Result<Self> {
        let kubernetes = Kubernetes::start().await?;
        let restricted = "pod-security.kubernetes.io/enforce=restricted";
        kubernetes
            .kubectl(&["label", "namespace", "default", restricted])
            .await?;
        kubernetes
            .kubectl(&["create", "quota", "team", QUOTA])
            .await?;
        Ok(Self(kubernetes))
    }

    async fn get(&self, what: &str) -> anyhow::Result<Value> {
        let arguments: Vec<&str> = ["get", "--output=json"]
            .into_iter()
            .chain(what.split(' '))
            .collect();
        Ok(serde_json::from_str(&self.0.kubectl(&arguments).await?)?)
    }

    async fn list(&self, what: &str) -> anyhow::Result<Vec<Value>> {
        Ok(items(&self.get(what).await?["items"]).cloned().collect())
    }

    /// Creates or replaces the service's secret, as an operator does.
    async fn set_urls(&self, urls: &Value) -> anyhow::Result<()> {
        let urls = urls.as_object().into_iter().flatten();
        let keys: Vec<String> = urls
            .map(|(key, url)| format!("--from-literal={key}={}", text(url)))
            .collect();
        let mut create = vec!["create", "secret", "generic", "template-urls"];
        create.extend(keys.iter().map(String::as_str));
        self.0
            .kubectl(&["delete", "secret", "template-urls", "--ignore-not-found"])
            .await?;
        self.0.kubectl(&create).await.map(drop)
    }

    fn release_script(&self, folder: &Path, image: &str) -> Command {
        let path = workspace().join("deploy/kubernetes/release.sh");
        let mut script = Command::from(self.0.command(path));
        script.arg(folder).arg(image).kill_on_drop(true);
        script
    }

    /// Runs release.sh, and plays the kubelet meanwhile.
    async fn release(&self, folder: &Path, image: &str) -> anyhow::Result<Output> {
        self.with_kubelet(self.release_script(folder, image).output())
            .await
    }

    async fn with_kubelet<T>(
        &self,
        script: impl Future<Output = std::io::Result<T>>,
    ) -> anyhow::Result<T> {
        let kubelet = wait_until(6 * WAIT_TIMEOUT, "the release ends", async || {
            self.start_pods().await?;
            anyhow::bail!(
                "{}",
                self.0
                    .kubectl(&["get", "events", "--field-selector=type=Warning"])
                    .await?
            )
        });
        tokio::select! {
            output = script => Ok(output?),
            timed_out = kubelet => timed_out,
        }
    }

    async fn start_pods(&self) -> anyhow::Result<()> {
        for pod in self
            .list("pods --field-selector=status.phase=Pending")
            .await?
        {
            let container = &pod["spec"]["containers"][0];
            let status = if pod["spec"].to_string().contains(MISSING_IMAGE) {
                let waiting = json!({"reason": "ImagePullBackOff", "message": MISSING_IMAGE});
                json!({"containerStatuses": [{"name": container["name"], "state": {"waiting": waiting}}]})
            } else if pod["spec"]["restartPolicy"] == "Never" {
                self.run_to_completion(&pod).await?
            } else {
                json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]})
            };
            let (name, patch) = (
                text(&pod["metadata"]["name"]),
                json!({"status": status}).to_string(),
            );
            self.0
                .kubectl(&[
                    "patch",
                    "pod",
                    name,
                    "--subresource=status",
                    "--patch",
                    &patch,
                ])
                .await?;
        }
        Ok(())
    }

    async fn run_to_completion(&self, pod: &Value) -> anyhow::Result<Value> {
        for container in
            items(&pod["spec"]["initContainers"]).chain(items(&pod["spec"]["containers"]))
        {
            let command: Vec<&str> = items(&container["command"]).map(text).collect();
            let output = self.exec(pod, container, &command).await?;
            if !output.status.success() {
                return Ok(
                    json!({"phase": "Failed", "message": String::from_utf8_lossy(&output.stderr)}),
                );
            }
        }
        Ok(json!({"phase": "Succeeded"}))
    }

    /// Runs `command` with only the variables and the files that `container` would have.
    async fn exec(
        &self,
        pod: &Value,
        container: &Value,
        command: &[&str],
    ) -> anyhow::Result<Output> {
        let root = private_folder("container")?;
        let mut mounts = Vec::new();
        for mount in items(&container["volumeMounts"]) {
            let volume =
                items(&pod["spec"]["volumes"]).find(|volume| volume["name"] == mount["name"]);
            let path = text(&mount["mountPath"]);
            let folder = format!("{}{path}", root.path().display());
            std::fs::create_dir(&folder)?;
            for (name, content) in self
                .files(volume.context("the pod has the volume")?)
                .await?
            {
                std::fs::write(Path::new(&folder).join(name), content)?;
            }
            mounts.push((path, folder));
        }
        let localise = |word: &str| {
            mounts.iter().fold(word.to_owned(), |word, (path, folder)| {
                word.replace(path, folder)
            })
        };
        let mut process = match command[0] {
            "sh" => Command::new("sh"),
            name => Command::new(program(name).await?),
        };
        process.args(command[1..].iter().map(|word| localise(word)));
        process.env_clear().env("PATH", std::env::var("PATH")?);
        for source in items(&container["envFrom"]) {
            let name = &source["secretRef"]["name"];
            let if_it_exists = format!("secrets --field-selector=metadata.name={}", text(name));
            for secret in self.list(&if_it_exists).await? {
                for (key, _) in secret["data"].as_object().into_iter().flatten() {
                    process.env(key, self.secret(name, &json!(key)).await?);
                }
            }
        }
        for variable in items(&container["env"]) {
            let source = &variable["valueFrom"]["secretKeyRef"];
            let value = match variable["value"].as_str() {
                Some(value) => localise(value),
                None => self.secret(&source["name"], &source["key"]).await?,
            };
            process.env(text(&variable["name"]), value);
        }
        Ok(process.output().await?)
    }

    async fn files(&self, volume: &Value) -> anyhow::Result<BTreeMap<String, String>> {
        if let Some(name) = volume["configMap"]["name"].as_str() {
            let mut map = self.get(&format!("configmap {name}")).await?;
            return Ok(serde_json::from_value(map["data"].take())?);
        }
        let mut files = BTreeMap::new();
        for item in items(&volume["secret"]["items"]) {
            let content = self
                .secret(&volume["secret"]["secretName"], &item["key"])
                .await?;
            files.insert(text(&item["path"]).to_owned(), content);
        }
        Ok(files)
    }

    async fn secret(&self, name: &Value, key: &Value) -> anyhow::Result<String> {
        let template = format!("--output=go-template={{{{index .data {key} | base64decode}}}}");
        self.0
            .kubectl(&["get", "secret", text(name), &template])
            .await
    }

    /// The images of the service's pods and of its relays.
    async fn running_images(&self) -> anyhow::Result<Vec<String>> {
        let pods = self
            .list("pods --selector=part!=migration,part!=tools,part!=outbox-audit")
            .await?;
        let image = |pod: &Value| text(&pod["spec"]["containers"][0]["image"]).to_owned();
        Ok(pods.iter().map(image).collect())
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn describe(output: &Output) -> String {
    (String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr)).into_owned()
}

#[tokio::test]
#[ignore = "needs Kubernetes and psql"]
async fn a_second_release_rolls_out_only_after_its_own_migration() -> anyhow::Result<()> {
    let (cluster, nats, database) =
        tokio::try_join!(Cluster::start(), Nats::start(), Database::new())?;
    let admin = sqlx::PgPool::connect(&database.admin).await?;
    let schema = format!("CREATE SCHEMA shop AUTHORIZATION {}_migrate", database.name);
    test_support::rows::run(&admin, &schema).await;
    let url = |task| {
        format!(
            "{}?options[search_path]=shop,%20public&options=-c+work_mem=8MB&sslmode=disable",
            database.url(task)
        )
    };
    let mut urls = json!({
        "migrate": url("migrate"), "run": url("run"), "relay": url("relay"), "operate": url("operate"),
        "nats": nats.url(), "operator-nats": nats.url(), "peer": "",
    });
    let folder = &workspace()
        .join(service_folder(TEMPLATE))
        .join("deploy/kubernetes");
    let without_a_secret = cluster.release(folder, "shop:1.0.0").await?;
    assert!(describe(&without_a_secret).contains(r#""template-urls" not found"#));
    cluster.set_urls(&urls).await?;
    for without_a_tag in ["registry.test:5000/shop", "shop:latest"] {
        assert_eq!(
            cluster.release(folder, without_a_tag).await?.status.code(),
            Some(2)
        );
    }
    let first = cluster.release(folder, "shop:1.0.0").await?;
    ensure!(first.status.success(), describe(&first));
    assert_eq!(cluster.running_images().await?, ["shop:1.0.0"; 4]);
    let is_granted = format!(
        "SELECT has_table_privilege('{}_run', 'shop.outbox_events', 'INSERT')",
        database.name
    );
    await_rows(&admin, &is_granted, &["t"]).await;

    urls["migrate"] = url("migrate").replace(":secret@", ":wrong@").into();
    cluster.set_urls(&urls).await?;
    let failed = cluster.release(folder, "shop:1.1.0").await?;
    assert_eq!(failed.status.code(), Some(1), "{}", describe(&failed));
    assert_eq!(cluster.running_images().await?, ["shop:1.0.0"; 4]);

    urls["migrate"] = url("migrate").into();
    cluster.set_urls(&urls).await?;
    let second = cluster.release(folder, "shop:1.1.0").await?;
    ensure!(second.status.success(), describe(&second));
    assert_eq!(cluster.running_images().await?, ["shop:1.1.0"; 4]);
    // The hourly audit may have run meanwhile.
    assert_eq!(
        cluster
            .list("jobs --selector=release-step=migrate")
            .await?
            .len(),
        3
    );
    let kept = cluster
        .list("pods --selector=part=migration --field-selector=status.phase=Failed")
        .await?;
    assert!(
        text(&kept[0]["status"]["message"]).contains("password"),
        "{kept:?}"
    );

    // The runbook's two ways into the pod with the tools.
    let tools = &cluster.list("pods --selector=part=tools").await?[0];
    let containers = &tools["spec"]["containers"];
    let outboxctl = ["outboxctl", "incidents", "list"];
    let psql = ["sh", "/scripts/psql.sh", "--command=DELETE FROM parcels"];
    for (container, command) in [(&containers[0], outboxctl), (&containers[1], psql)] {
        let output = cluster.exec(tools, container, &command).await?;
        ensure!(output.status.success(), describe(&output));
    }

    assert_audit_runs(&cluster, &admin).await?;
    assert_production_overlay_is_accepted(&cluster).await
}

#[tokio::test]
#[ignore = "needs Kubernetes"]
async fn a_release_says_why_its_pod_waits() -> anyhow::Result<()> {
    let cluster = Cluster::start().await?;
    cluster.set_urls(&json!({"migrate": "unused"})).await?;
    let folder = workspace()
        .join(service_folder(TEMPLATE))
        .join("deploy/kubernetes");
    let mut script = cluster.release_script(&folder, MISSING_IMAGE);
    let mut script = script
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(script.stderr.take().context("it is piped")?).lines();
    let cause = format!("ImagePullBackOff {MISSING_IMAGE}");

    let mut printed = String::new();
    let read = async {
        while !printed.contains(&cause)
            && let Some(line) = lines.next_line().await?
        {
            printed += &line;
        }
        Ok(())
    };
    cluster.with_kubelet(read).await?;

    ensure!(
        printed.contains("pod/template-migration") && printed.contains(&cause),
        printed
    );
    Ok(())
}

/// Starts the hourly audit by hand, as the runbook does.
async fn assert_audit_runs(cluster: &Cluster, admin: &sqlx::PgPool) -> anyhow::Result<()> {
    let subscribe =
        "INSERT INTO shop.inbox_subscriptions (consumer, stream) VALUES ('shop', 'SAMPLES')";
    test_support::rows::run(admin, subscribe).await;
    let cron_job = "cronjob/template-outbox-audit";
    let pod = &cluster.get(cron_job).await?["spec"]["jobTemplate"]["spec"]["template"];
    let policy = cluster.get("networkpolicy/template-service").await?;
    let selector = policy["spec"]["podSelector"]["matchLabels"].as_object();
    for (label, value) in selector.context("the policy selects by labels")? {
        assert_eq!(&pod["metadata"]["labels"][label], value);
    }
    assert_eq!(
        cluster.run_to_completion(pod).await?["phase"],
        "Failed",
        "`peer` is empty"
    );

    let skip = "--from-literal=AUDIT_SKIP_STREAMS=SAMPLES";
    cluster
        .0
        .kubectl(&["create", "secret", "generic", "template-peers", skip])
        .await?;
    cluster
        .0
        .kubectl(&["create", "job", "by-hand", "--from", cron_job])
        .await?;

    // The alert goes by this time, so a run by hand ends it too.
    wait_until(WAIT_TIMEOUT, "the CronJob has succeeded", async || {
        cluster.start_pods().await?;
        let status = &cluster.get(cron_job).await?["status"];
        ensure!(status["lastSuccessfulTime"].is_string(), "{status}");
        Ok(())
    })
    .await
}

async fn assert_production_overlay_is_accepted(cluster: &Cluster) -> anyhow::Result<()> {
    let folder = private_folder("definitions")?;
    for (kind, plural) in [
        ("PodMonitor", "podmonitors"),
        ("PrometheusRule", "prometheusrules"),
    ] {
        // Stand-ins for the definitions of the Prometheus Operator, which accept any field.
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let name = format!("{plural}.monitoring.coreos.com");
        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": name},
            "spec": {
                "group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
            },
        });
        let file = folder.path().join("definition.json");
        std::fs::write(&file, definition.to_string())?;
        cluster
            .0
            .kubectl(&["create", "--filename", &file.to_string_lossy()])
            .await?;
    }
    let overlay = workspace().join("deploy/production");
    let apply = [
        "apply",
        "--dry-run=server",
        "--kustomize",
        &overlay.to_string_lossy(),
    ];
    let applied = wait_until(WAIT_TIMEOUT, "the overlay is accepted", async || {
        cluster.0.kubectl(&apply).await
    })
    .await?;
    assert!(
        applied.contains("podmonitor") && !applied.contains("secret/"),
        "{applied}"
    );
    Ok(())
}
