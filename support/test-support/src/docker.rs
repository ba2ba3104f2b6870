//! Servers in containers, through testcontainers.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rustix::process::Signal;
use testcontainers::bollard::query_parameters::{InspectImageOptions, KillContainerOptions};
use testcontainers::core::client::docker_client_instance;
use testcontainers::core::{CmdWaitFor, ExecCommand, IntoContainerPort};
use testcontainers::runners::AsyncRunner;
use testcontainers::{ContainerAsync, GenericImage, ImageExt};
use tokio::time::timeout;
use uuid::Uuid;

use crate::reaper::CleanupGuard;
use crate::terminal::print_progress;
use crate::wait::wait_until;

const PING_TIMEOUT: Duration = Duration::from_secs(10);
const PULL_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns true if a Docker engine responds, at `DOCKER_HOST` or at a default socket.
pub(crate) async fn is_available() -> bool {
    let Ok(client) = docker_client_instance().await else {
        return false;
    };
    matches!(timeout(PING_TIMEOUT, client.ping()).await, Ok(Ok(_)))
}

pub(crate) struct Image {
    pub(crate) name: &'static str,
    /// The exact version on which the tests have passed, so that no new release of the server can
    /// break somebody's first run.
    pub(crate) tested_tag: &'static str,
    /// Used with `E2E_IMAGES=newest`.
    pub(crate) newest_tag: &'static str,
    pub(crate) port: u16,
}

impl Image {
    fn tag(&self) -> anyhow::Result<&'static str> {
        match std::env::var("E2E_IMAGES").unwrap_or_default().as_str() {
            "" => Ok(self.tested_tag),
            "newest" => Ok(self.newest_tag),
            other => bail!("E2E_IMAGES is {other:?}, but its only value is newest"),
        }
    }

    /// Pulls the image, unless the engine has it.
    pub(crate) async fn pull(&self) -> anyhow::Result<()> {
        let reference = format!("{}:{}", self.name, self.tag()?);
        if docker_client_instance()
            .await?
            .inspect_image(&reference, None::<InspectImageOptions>)
            .await
            .is_err()
        {
            print_progress(&format!("pulling {reference}"));
            let _ = timeout(
                PULL_TIMEOUT,
                GenericImage::new(self.name, self.tag()?).pull_image(),
            )
            .await??;
        }
        Ok(())
    }

    /// Starts a container on `port` of 127.0.0.1. A port that Docker chose would change with each
    /// restart.
    pub(crate) async fn start(
        &self,
        port: u16,
        environment: &[(&str, &str)],
        command: &[&str],
    ) -> anyhow::Result<Container> {
        let name = format!("outbox-e2e-{}", Uuid::now_v7().simple());
        let reaper = CleanupGuard::run(r#"docker rm --force --volumes "$1""#, &name)?;
        let mut request = GenericImage::new(self.name, self.tag()?)
            .with_container_name(name)
            .with_cmd(command.iter().copied())
            .with_mapped_port(port, self.port.tcp())
            .with_host_config_modifier(|host| {
                for binding in host
                    .port_bindings
                    .iter_mut()
                    .flat_map(|ports| ports.values_mut().flatten().flatten())
                {
                    binding.host_ip = Some("127.0.0.1".to_owned());
                }
            });
        for (variable, value) in environment {
            request = request.with_env_var(*variable, *value);
        }
        let inner = request
            .start()
            .await
            .with_context(|| format!("starting a container of {}", self.name))?;
        Ok(Container {
            inner: Box::new(inner),
            _reaper: reaper,
        })
    }
}

/// A container that is removed on drop, or when this process exits.
pub(crate) struct Container {
    pub(crate) inner: Box<ContainerAsync<GenericImage>>,
    /// testcontainers cleans up on drop only, which misses statics and killed processes.
    _reaper: CleanupGuard,
}

impl Container {
    /// Sends `signal` and waits until the container has stopped.
    pub(crate) async fn stop(&self, signal: Signal, deadline: Duration) -> anyhow::Result<()> {
        let options = KillContainerOptions {
            signal: signal.as_raw().to_string(),
        };
        docker_client_instance()
            .await?
            .kill_container(self.inner.id(), Some(options))
            .await?;
        wait_until(deadline, "the container stops", async || {
            ensure!(!self.inner.is_running().await?, "it still runs");
            Ok(())
        })
        .await
    }

    /// Runs a shell script in the container.
    pub(crate) async fn shell(&self, script: &str) -> anyhow::Result<()> {
        let command = ExecCommand::new(["sh", "-c", script])
            .with_cmd_ready_condition(CmdWaitFor::exit_code(0));
        self.inner.exec(command).await?;
        Ok(())
    }
}
