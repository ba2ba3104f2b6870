//! A Prometheus that watches services and evaluates alert rules about them.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use reqwest::{Client, Url};
use serde_json::{Value, json};

use crate::find::Installed;
use crate::host::{free_port, private_folder};
use crate::http::http_client;
use crate::reaper::reaped_command;
use crate::server::Server;
use crate::wait::wait_until;

static INSTALLED: Installed = Installed {
    name: "prometheus",
    min_version: (2, 42),
    siblings: &["promtool"],
    search_roots: &[],
};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A program for Prometheus to scrape.
#[derive(Debug)]
pub struct Target {
    /// Its `job` label.
    pub job: String,
    /// Its `service` label.
    pub service: String,
    /// The host and port of its metrics.
    pub address: String,
}

/// A Prometheus server that scrapes every second. Removed on drop.
#[derive(Debug)]
pub struct Prometheus {
    url: Url,
    http: Client,
    server: Server,
}

impl Prometheus {
    /// Starts the machine's Prometheus with `rules` and these targets.
    pub async fn start(targets: &[Target], rules: &str) -> anyhow::Result<Self> {
        let program = INSTALLED
            .find()
            .context("install the package `prometheus`")?;
        let folder = private_folder("prometheus")?;
        let [config, rules_file, data] =
            ["prometheus.yml", "rules.yml", "data"].map(|name| folder.path().join(name));
        let jobs: Vec<Value> = targets
            .iter()
            .enumerate()
            .map(|(n, target)| job(n, target))
            .collect();
        // JSON is YAML.
        let settings = json!({
            "global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": jobs,
        });
        std::fs::write(&config, settings.to_string())?;
        std::fs::write(&rules_file, rules)?;
        let address = format!("127.0.0.1:{}", free_port());
        let url = format!("http://{address}/").parse()?;
        let server = Server::run(folder, move || {
            let mut command = reaped_command(&program, "KILL");
            command
                .arg("--config.file")
                .arg(&config)
                .arg("--storage.tsdb.path")
                .arg(&data);
            command.args(["--web.listen-address", &address, "--log.level", "warn"]);
            command
        })?;
        let prometheus = Self {
            url,
            http: http_client(),
            server,
        };
        prometheus.wait_until_ready().await?;
        Ok(prometheus)
    }

    async fn wait_until_ready(&self) -> anyhow::Result<()> {
        let url = self.url.join("-/ready")?;
        let ready = wait_until(START_TIMEOUT, "Prometheus responds", async || {
            self.http
                .get(url.clone())
                .send()
                .await?
                .error_for_status()?;
            reqwest::Result::Ok(())
        });
        self.server.wait_until(ready).await
    }

    /// Returns the name and `service` label of each firing alert.
    pub async fn firing(&self) -> anyhow::Result<BTreeSet<(String, String)>> {
        let response = self.api_get("api/v1/alerts", &[]).await?;
        let alerts = response["alerts"].as_array().context("a list of alerts")?;
        let label = |alert: &Value, name: &str| {
            alert["labels"][name]
                .as_str()
                .unwrap_or_default()
                .to_owned()
        };
        let firing = alerts.iter().filter(|alert| alert["state"] == "firing");
        Ok(firing
            .map(|alert| (label(alert, "alertname"), label(alert, "service")))
            .collect())
    }

    /// Runs an instant query.
    pub async fn query(&self, expression: &str) -> anyhow::Result<Vec<Value>> {
        let response = self
            .api_get("api/v1/query", &[("query", expression)])
            .await?;
        Ok(response["result"]
            .as_array()
            .with_context(|| format!("{expression} finds no series"))?
            .clone())
    }

    async fn api_get(&self, path: &str, query: &[(&str, &str)]) -> anyhow::Result<Value> {
        let mut url = self.url.join(path)?;
        url.query_pairs_mut().extend_pairs(query);
        let mut response: Value = self.http.get(url).send().await?.json().await?;
        ensure!(
            response["status"] == "success",
            "Prometheus responds {response}"
        );
        Ok(response["data"].take())
    }
}

fn job(
    number: usize,
    Target {
        job,
        service,
        address,
    }: &Target,
) -> Value {
    json!({
        // Each needs a name of its own; the label is what rules read.
        "job_name": number.to_string(),
        "static_configs": [{"targets": [address], "labels": {"job": job, "service": service}}],
    })
}

/// Runs `promtool`, and fails if it does.
pub async fn promtool(arguments: &[&str]) -> anyhow::Result<()> {
    let prometheus = INSTALLED
        .find()
        .context("install the package `prometheus`")?;
    let mut command = Command::new(prometheus.with_file_name("promtool"));
    command.args(arguments);
    crate::find::run(command).await.map(drop)
}
