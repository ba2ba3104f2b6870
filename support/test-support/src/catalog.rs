//! Reads the AsyncAPI documents in `docs/contracts`, which say what each service publishes.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use outbox_core::StreamSpec;
use serde_json::Value;

use crate::programs::{TEMPLATE, workspace};

/// The AsyncAPI document of one service.
#[derive(Debug, Clone)]
pub struct Contract {
    /// The service's stream.
    pub stream: StreamSpec,
    /// The whole document.
    pub document: Value,
}

/// One version of one event type in a [`Contract`].
#[derive(Debug, Clone)]
pub struct Message<'a> {
    /// `DomainEvent::TYPE`.
    pub event_type: &'a str,
    /// `DomainEvent::VERSION`.
    pub version: u32,
    /// `DomainEvent::AGGREGATE`.
    pub aggregate_type: &'a str,
    /// A reference to the JSON Schema of its payload: `{"$ref": "#/components/…"}`.
    pub schema: &'a Value,
    /// Payloads as the producer writes them.
    pub examples: Vec<&'a Value>,
}

impl Contract {
    /// Every contract in `docs/contracts`: those of the workspace's services, and those that you
    /// have copied from other repositories.
    pub fn all() -> anyhow::Result<Vec<Self>> {
        let folder = workspace().join("docs/contracts");
        if !folder.exists() {
            return Ok(Vec::new());
        }
        let mut contracts = Vec::new();
        for entry in std::fs::read_dir(folder)? {
            let file = entry?.file_name().to_string_lossy().into_owned();
            let Some(service) = file.strip_suffix(".asyncapi.json") else {
                continue;
            };
            if service == TEMPLATE {
                continue;
            }
            let contract = Self::of(service)?;
            // A consumer's tests find the contract by the name of its service.
            ensure!(
                contract.stream.service() == service,
                "rename docs/contracts/{file} to {}.asyncapi.json",
                contract.stream.service()
            );
            contracts.push(contract);
        }
        contracts.sort_by(|a, b| a.stream.name.cmp(&b.stream.name));
        Ok(contracts)
    }

    /// The contract of one service.
    pub fn of(service: &str) -> anyhow::Result<Self> {
        let path = Self::path(service);
        let read = || Self::parse(serde_json::from_slice(&std::fs::read(&path)?)?);
        read().with_context(|| path.display().to_string())
    }

    /// Reads a document that `contracts::assert_document` has written.
    pub fn parse(document: Value) -> anyhow::Result<Self> {
        let text = |name| Some(document["info"]["x-stream"][name].as_str()?.to_owned());
        let names = text("name").zip(text("subjectPrefix")).zip(text("source"));
        let ((name, subject_prefix), source) =
            names.context("info.x-stream does not name the stream")?;
        Ok(Self {
            stream: StreamSpec {
                name,
                subject_prefix,
                source,
            },
            document,
        })
    }

    /// The file of a service's contract.
    pub fn path(service: &str) -> PathBuf {
        workspace().join(format!("docs/contracts/{service}.asyncapi.json"))
    }

    /// Every event that the service publishes.
    pub fn messages(&self) -> impl Iterator<Item = Message<'_>> {
        let messages = self.document["components"]["messages"]
            .as_object()
            .into_iter()
            .flatten();
        messages.filter_map(|(_, message)| {
            let examples = message["examples"].as_array()?;
            let headers = &examples.first()?["headers"];
            Some(Message {
                event_type: headers["ce-type"].as_str()?,
                version: headers["ce-dataschemaversion"].as_str()?.parse().ok()?,
                aggregate_type: headers["ce-aggregatetype"].as_str()?,
                schema: &message["payload"],
                examples: examples.iter().map(|example| &example["payload"]).collect(),
            })
        })
    }

    /// The schema that `schema` refers to, or `schema` itself.
    pub fn resolve<'a>(&'a self, schema: &'a Value) -> &'a Value {
        let target = schema["$ref"]
            .as_str()
            .and_then(|path| self.document.pointer(path.trim_start_matches('#')));
        target.unwrap_or(schema)
    }
}
