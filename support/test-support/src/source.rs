//! Where a kind of server comes from on this machine: the first way that works.

use std::path::PathBuf;
use std::sync::Once;

use anyhow::{Context, bail};
use tokio::sync::OnceCell;

#[cfg(feature = "docker")]
use crate::docker::{self, Image};
use crate::download::Download;
use crate::find::Installed;
use crate::screen::say;

/// One kind of server, and what each way of getting it has to know.
pub(crate) struct Kind {
    /// The environment variable that may name a server that is there already.
    pub(crate) url_variable: &'static str,
    #[cfg(feature = "docker")]
    pub(crate) image: Image,
    pub(crate) installed: Installed,
    /// Where the program comes from if this machine has none.
    pub(crate) download: Download,
    /// What the search for a way has found: it is made once.
    pub(crate) source: OnceCell<Source>,
}

/// Where servers of a kind come from on this machine.
pub(crate) enum Source {
    #[cfg(feature = "docker")]
    Image,
    Program(PathBuf),
}

/// The one way that `E2E_SERVERS` allows; unset, the first that works.
fn wanted_way() -> anyhow::Result<Option<String>> {
    let wanted = std::env::var("E2E_SERVERS").ok().filter(|way| !way.is_empty());
    match wanted.as_deref() {
        None | Some("given" | "docker" | "local") => Ok(wanted),
        Some(other) => bail!("E2E_SERVERS is {other:?}, and not given, docker or local"),
    }
}

impl Kind {
    /// The URL of a server that is there already and may be used.
    pub(crate) fn given(&self) -> anyhow::Result<Option<String>> {
        let url = std::env::var(self.url_variable).ok();
        match wanted_way()?.as_deref() {
            None => Ok(url),
            Some("given") => Ok(Some(url.with_context(|| format!("{} is not set", self.url_variable))?)),
            Some(_) => Ok(None),
        }
    }

    /// Where servers of one's own come from: the first way that works.
    pub(crate) async fn source(&self) -> anyhow::Result<&Source> {
        self.source.get_or_try_init(|| self.find()).await
    }

    /// A program of this machine, for servers that must reach each other: containers do not.
    pub(crate) async fn program(&self) -> anyhow::Result<PathBuf> {
        match self.source().await? {
            Source::Program(program) => Ok(program.clone()),
            #[cfg(feature = "docker")]
            Source::Image => self.find_program().await,
        }
    }

    async fn find_program(&self) -> anyhow::Result<PathBuf> {
        if let Ok(program) = self.installed.find() {
            return Ok(program);
        }
        self.download.fetch(&self.installed).await
    }

    async fn find(&self) -> anyhow::Result<Source> {
        let wanted = wanted_way()?;
        #[cfg(feature = "docker")]
        if wanted.as_deref() != Some("local") && docker::engine_answers().await {
            announce("PostgreSQL and NATS run in Docker, through testcontainers.");
            match self.image.pull().await {
                Ok(()) => return Ok(Source::Image),
                Err(error) if wanted.as_deref() == Some("docker") => return Err(error),
                Err(error) => say(&format!("Falling back to a local {}: {error}", self.installed.name)),
            }
        }
        match wanted.as_deref() {
            Some("docker") => bail!("E2E_SERVERS is docker, but no Docker engine answers"),
            Some("local") => {}
            _ => announce("No Docker engine: PostgreSQL and NATS run as local binaries."),
        }
        Ok(Source::Program(self.find_program().await?))
    }
}

/// Says where the servers come from, once for both.
fn announce(line: &str) {
    static ANNOUNCED: Once = Once::new();
    ANNOUNCED.call_once(|| say(line));
}
