//! Lets the service use the broker with the permissions that it has in production.

use anyhow::Context;

use crate::{service_folder, workspace};

/// The user in a service's `deploy/nats.conf`.
pub(super) struct NatsUser {
    pub name: String,
    pub password: String,
    definition: String,
}

impl NatsUser {
    /// Returns `None` if the service has no such file.
    pub fn of(service: &str) -> anyhow::Result<Option<Self>> {
        let path = workspace()
            .join(service_folder(service))
            .join("deploy/nats.conf");
        if !path.exists() {
            return Ok(None);
        }
        let definition = std::fs::read_to_string(&path)?;
        let value = |key: &str| {
            let mut words = definition
                .split_whitespace()
                .skip_while(|word| *word != key);
            let value = words
                .nth(1)
                .with_context(|| format!("{} has no {key}", path.display()))?;
            anyhow::Ok(value.trim_matches(['"', ',']).to_owned())
        };
        Ok(Some(Self {
            name: value("user:")?,
            password: value("password:")?,
            definition,
        }))
    }

    /// The settings of a broker with this user. The harness itself needs no login, and may do
    /// everything.
    pub fn broker_config(&self) -> String {
        let harness = "{user: harness, password: harness}";
        let service = &self.definition;
        format!("no_auth_user: harness\nauthorization {{ users: [\n{harness}\n{service}\n] }}")
    }
}
