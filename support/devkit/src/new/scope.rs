//! Works out what replaces the template's words and regions, from the arguments and the contracts.

use std::collections::BTreeSet;

use anyhow::Context;
use heck::{ToSnakeCase, ToUpperCamelCase};
use outbox_core::Start;
use test_support::catalog::{Contract, Message};
use test_support::foreground::documented_ports;
use test_support::{services, workspace};

use super::arguments::{NewService, plural, words};
use crate::template::Scope;
use crate::view::{Views, is_uuid_named};

pub const PROMETHEUS_TARGETS: &str = "deploy/prometheus/targets";

impl NewService {
    /// The template's substitutions and regions.
    pub(super) fn scope(&self, service: &str) -> anyhow::Result<Scope> {
        let one = self.entity();
        let stream = self.stream();
        let start = match self.start {
            Start::At(time) => {
                let time = time.to_utc();
                format!(
                    "Start::At(time::macros::datetime!({} {} UTC))",
                    time.date(),
                    time.time()
                )
            }
            start => format!("Start::{start:?}"),
        };
        let port = free_documented_port()?;
        let mut scope = Scope::of([
            (
                "support/template-service/deploy/prometheus.yml",
                format!("{PROMETHEUS_TARGETS}/{service}.yml"),
            ),
            // The template is one folder deeper than its copy.
            ("support/template-service", service.to_owned()),
            ("../../migrations", "../migrations".to_owned()),
            ("../../docs", "../docs".to_owned()),
            ("../../deploy", "../deploy".to_owned()),
            ("template-service", service.to_owned()),
            ("template_service", service.replace('-', "_")),
            ("template", self.name.clone()),
            // A field of Kubernetes.
            ("/spec/template/", "/spec/template/".to_owned()),
            ("TEMPLATE", self.name.replace('-', "_").to_uppercase()),
            (
                "ParcelPacked",
                self.publishes.first().cloned().unwrap_or_default(),
            ),
            ("parcel", one.clone()),
            ("Parcel", one.to_upper_camel_case()),
            ("PARCEL", one.to_uppercase()),
            ("parcels", plural(&one)),
            ("PARCELS", stream.to_uppercase()),
            (
                "subject_prefix: \"parcels\"",
                format!("subject_prefix: {stream:?}"),
            ),
            ("\"parcels.*\"", format!("\"{stream}.*\"")),
            // Hides a line from the template itself, whose files must work as they are.
            ("#template#", String::new()),
            ("Start::Beginning", start),
            ("8079", port.to_string()),
            ("9079", (port + 1000).to_string()),
        ]);
        let if_any = |is_any| {
            if is_any {
                vec![Scope::default()]
            } else {
                vec![]
            }
        };
        let published = self.publishes.iter().map(|event| {
            Scope::of([
                ("ParcelPacked", event.clone()),
                ("parcel packed", words(event).join(" ")),
            ])
        });
        // Creating the aggregate appends the first event. Each further event gets a route of its own.
        let actions = self.publishes.iter().skip(1).map(|event| {
            let name = event.to_snake_case();
            let status = name.strip_prefix(&format!("{one}_")).unwrap_or(&name);
            Scope::of([
                ("ParcelShipped", event.clone()),
                ("Shipped", status.to_upper_camel_case()),
                ("shipped", status.to_owned()),
            ])
        });
        let (streams, needs_serde_json) = self.streams(service)?;
        if needs_serde_json {
            scope.words.insert(
                "service-kit.workspace".into(),
                "serde_json.workspace = true\nservice-kit.workspace".into(),
            );
        }
        scope.regions = [
            ("if it publishes", if_any(!self.publishes.is_empty())),
            ("if it only consumes", if_any(self.publishes.is_empty())),
            ("if it consumes", if_any(!self.consumes.is_empty())),
            ("if it has actions", if_any(self.publishes.len() > 1)),
            ("for each published event", published.collect()),
            ("for each action", actions.collect()),
            ("for each consumed stream", streams),
        ]
        .into();
        Ok(scope)
    }

    /// The consumed streams, each with its events. Also returns whether a view has a field of any
    /// JSON.
    fn streams(&self, service: &str) -> anyhow::Result<(Vec<Scope>, bool)> {
        let names: BTreeSet<&String> = self.consumes.iter().map(|(stream, _)| stream).collect();
        let mut streams = Vec::new();
        let mut needs_serde_json = false;
        for name in names {
            // The first consumer has the name of its service, and each other one a suffix.
            let (suffix, call) = match streams.len() {
                0 => (String::new(), String::new()),
                _ => (format!("-{name}"), format!(".with_suffix(\"{name}\")")),
            };
            let contract = producer(name)?.with_context(|| {
                format!(
                    "no contract in docs/contracts describes the stream {name}. If its service is in \
                     another repository, copy the service's file NAME.asyncapi.json into that folder"
                )
            })?;
            let handled = self.consumes.iter().filter(|(stream, _)| stream == name);
            let handled: Vec<&str> = handled.map(|(_, event)| event.as_str()).collect();
            let upper = name.to_uppercase();
            let mut stream = Scope::of([
                ("samples", name.clone()),
                ("Samples", name.to_upper_camel_case()),
                ("sample-service", contract.stream.service().to_owned()),
                (
                    "name: \"SAMPLES\"",
                    format!("name: {:?}", contract.stream.name),
                ),
                (
                    "subject_prefix: \"samples\"",
                    format!("subject_prefix: {:?}", contract.stream.subject_prefix),
                ),
                (
                    "source: \"/sample-service\"",
                    format!("source: {:?}", contract.stream.source),
                ),
                (
                    "SAMPLES.template-service",
                    format!("{upper}.{service}{suffix}"),
                ),
                ("SAMPLES", upper),
                (
                    "Subscription::new(stream, SERVICE)",
                    format!("Subscription::new(stream, SERVICE){call}"),
                ),
                (
                    ".ignoring(&[])",
                    format!(".ignoring(&{:?})", other_types(&contract, &handled)),
                ),
            ]);
            let mut views = Views::new(&contract);
            let mut events = Vec::new();
            for event in handled {
                events.push(consumed(&contract, &mut views, event)?);
            }
            needs_serde_json |= views.needs_serde_json;
            stream.regions.insert("for each consumed event", events);
            stream
                .regions
                .insert("for each nested type", views.into_nested());
            streams.push(stream);
        }
        Ok((streams, needs_serde_json))
    }

    /// The example file of each consumed event that has none yet, with its path. The generated tests
    /// read these files. A producer in another repository has its examples only in its contract.
    pub(super) fn missing_examples(&self) -> anyhow::Result<Vec<(String, String)>> {
        let mut files = Vec::new();
        for (stream, event) in &self.consumes {
            let contract = producer(stream)?.context("the stream has no contract")?;
            let message = latest_version(&contract, event)?;
            let path = format!("docs/contracts/{event}.v{}.json", message.version);
            if !workspace().join(&path).exists() {
                files.push((path, format!("{:#}\n", message.examples[0])));
            }
        }
        Ok(files)
    }
}

/// The event types of a contract that are not in `handled`. A type with several versions is listed
/// once.
fn other_types<'a>(contract: &'a Contract, handled: &[&str]) -> Vec<&'a str> {
    let published = contract.messages().map(|message| message.event_type);
    let others: BTreeSet<&str> = published.filter(|name| !handled.contains(name)).collect();
    others.into_iter().collect()
}

/// The latest version of an event in its producer's contract.
fn latest_version<'a>(contract: &'a Contract, event: &str) -> anyhow::Result<Message<'a>> {
    let versions = contract
        .messages()
        .filter(|message| message.event_type == event);
    versions
        .max_by_key(|message| message.version)
        .with_context(|| {
            let known: Vec<&str> = contract
                .messages()
                .map(|message| message.event_type)
                .collect();
            format!(
                "{} does not publish {event}; it publishes: {}",
                contract.stream.service(),
                known.join(", ")
            )
        })
}

/// A consumed event in its latest version, with every field of its payload.
fn consumed(contract: &Contract, views: &mut Views<'_>, event: &str) -> anyhow::Result<Scope> {
    let message = latest_version(contract, event)?;
    let version = message.version;
    let mut scope = Scope::of([
        ("SampleTaken", event.to_owned()),
        ("sample_taken", event.to_snake_case()),
        ("SampleTaken.v1", format!("{event}.v{version}")),
        ("VERSION: u32 = 1", format!("VERSION: u32 = {version}")),
        ("\"sample\"", format!("{:?}", message.aggregate_type)),
    ]);
    let fields = views.fields(event, message.schema);
    // The tests put their own id into a field such as `room_id`, if the event has one.
    let id = format!("{}_id", message.aggregate_type.to_snake_case());
    if fields.iter().any(|field| is_uuid_named(field, &id)) {
        let assignment = Scope::of([("sample_id", id)]);
        scope
            .regions
            .insert("if the event has its aggregate's id", vec![assignment]);
    } else {
        scope
            .words
            .insert("let mut event".into(), "let event".into());
    }
    scope.regions.insert("for each field", fields);
    Ok(scope)
}

/// The contract of the service that publishes to a stream.
pub fn producer(stream: &str) -> anyhow::Result<Option<Contract>> {
    Ok(Contract::all()?
        .into_iter()
        .find(|contract| contract.stream.name.eq_ignore_ascii_case(stream)))
}

/// The first port after those of the other services. 9082 is outbox-relay's.
fn free_documented_port() -> anyhow::Result<u16> {
    let ports = services()?
        .iter()
        .map(|service| Ok(documented_ports(service)?[0]))
        .collect::<anyhow::Result<Vec<_>>>()?;
    Ok(ports.into_iter().max().unwrap_or_default().max(8082) + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::new::files::files;

    /// The generated handlers of a service that consumes these events of order-service.
    fn generated_handlers(events: &[&str]) -> String {
        let consumed = |event: &&str| ("orders".to_owned(), (*event).to_owned());
        let new = NewService {
            name: "example".to_owned(),
            consumes: events.iter().map(consumed).collect(),
            publishes: Vec::new(),
            start: Start::Beginning,
            stream: None,
        };
        let files = files(&new.scope("example-service").unwrap()).unwrap();
        let is_module = |(path, _): &(String, String)| path == "example-service/src/orders.rs";
        files.into_iter().find(is_module).unwrap().1
    }

    #[test]
    fn a_new_service_ignores_exactly_the_published_types_that_it_does_not_handle() {
        let contract = Contract::of("order-service").unwrap();
        let published = contract.messages().map(|message| message.event_type);
        let published = Vec::from_iter(published.collect::<BTreeSet<_>>());

        for count in [1, published.len()] {
            let (handled, others) = published.split_at(count);
            let code = generated_handlers(handled);
            assert!(code.contains(&format!(".ignoring(&{others:?})")), "{code}");
        }
    }
}
