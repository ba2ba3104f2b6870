//! Servers in containers.

use std::process::{Command, Output};
use std::time::Duration;

use anyhow::Context;
use rustix::process::Signal;
use tokio::time::timeout;
use uuid::Uuid;

use crate::find::run;
use crate::keeper::AtEnd;
use crate::screen::say;

const ENGINE_ANSWERS_WITHIN: Duration = Duration::from_secs(10);
const PULLED_WITHIN: Duration = Duration::from_secs(120);

/// An image with a server.
pub(crate) struct Image {
    pub(crate) name: &'static str,
    pub(crate) tag: &'static str,
    pub(crate) port: u16,
}

impl Image {
    /// Makes sure that an engine answers and has the image, which is pulled if need be.
    pub(crate) async fn fetch(&self) -> anyhow::Result<()> {
        let reference = self.reference();
        timeout(ENGINE_ANSWERS_WITHIN, docker(["version"])).await.context("no engine answers")?.context("no engine")?;
        if docker(["image", "inspect", &reference]).await.is_ok() {
            return Ok(());
        }
        say(&format!("pulling {reference}"));
        let pulling = timeout(PULLED_WITHIN, docker(["pull", "--quiet", &reference]));
        pulling.await.context("pulling the image takes too long")?.map(drop)
    }

    /// Starts a container whose server answers on `port` of 127.0.0.1.
    pub(crate) async fn start(
        &self,
        port: u16,
        environment: &[(&str, &str)],
        arguments: &[&str],
    ) -> anyhow::Result<Container> {
        let name = format!("outbox-e2e-{}", Uuid::now_v7().simple());
        let removal = AtEnd::run(r#"docker rm --force --volumes "$1""#, &name)?;
        let mut starting = Command::new("docker");
        starting.args(["run", "--detach", "--name", &name]);
        starting.args(["--publish", &format!("127.0.0.1:{port}:{}", self.port)]);
        for (variable, value) in environment {
            starting.args(["--env", &format!("{variable}={value}")]);
        }
        starting.arg(self.reference()).args(arguments);
        run(starting).await.context("starting a container")?;
        Ok(Container { name, _removal: removal })
    }

    fn reference(&self) -> String {
        format!("{}:{}", self.name, self.tag)
    }
}

/// A container that is removed when this is dropped, or when this process ends.
pub(crate) struct Container {
    name: String,
    _removal: AtEnd,
}

impl Container {
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) async fn end(&self, signal: Signal) -> anyhow::Result<()> {
        docker(["kill", "--signal", &signal.as_raw().to_string(), &self.name]).await?;
        docker(["wait", &self.name]).await?;
        Ok(())
    }

    pub(crate) async fn start_again(&self) -> anyhow::Result<()> {
        docker(["start", &self.name]).await.map(drop)
    }

    pub(crate) async fn freeze(&self) -> anyhow::Result<()> {
        docker(["pause", &self.name]).await.map(drop)
    }

    pub(crate) async fn thaw(&self) -> anyhow::Result<()> {
        docker(["unpause", &self.name]).await.map(drop)
    }
}

async fn docker<const N: usize>(arguments: [&str; N]) -> anyhow::Result<Output> {
    let mut command = Command::new("docker");
    command.args(arguments);
    run(command).await
}
