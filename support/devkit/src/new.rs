//! `cargo dev new`: generates a service from `template-service`.

use std::collections::BTreeSet;
use std::process::Stdio;

use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use heck::{ToSnakeCase, ToUpperCamelCase};
use outbox_core::Start;
use serde_json::Value;
use sha2::{Digest, Sha256};
use test_support::catalog::{Contract, Message};
use test_support::foreground::documented_ports;
use test_support::terminal::{BOLD, CYAN, GREEN, PLAIN, print_line, step};
use test_support::{ShutdownSignal, TEMPLATE, cargo, service_folder, services, workspace};
use walkdir::WalkDir;

use crate::template::Scope;
use crate::view::{Views, is_uuid_named};
use crate::{compose, library};

const OVERLAY: &str = "deploy/production/kustomization.yaml";
const PROMETHEUS_TARGETS: &str = "deploy/prometheus/targets";

/// The service to generate.
#[derive(Debug, Args)]
pub struct NewService {
    /// Name of the service, such as shipping for shipping-service
    #[arg(value_parser = service_name)]
    name: String,
    /// Events to consume, such as rooms/RoomBooked
    ///
    /// Separate several events with commas.
    #[arg(long, value_name = "STREAM/EVENT", value_delimiter = ',', value_parser = consumed_event)]
    consumes: Vec<(String, String)>,
    /// Events to publish, such as ShipmentRequested
    ///
    /// Separate several events with commas.
    ///
    /// Each event after the first gets a route that changes a row.
    #[arg(long, value_name = "EVENT", value_delimiter = ',', value_parser = event_type)]
    #[arg(required_unless_present = "consumes")]
    publishes: Vec<String>,
    /// Where to start reading the consumed streams
    ///
    /// Give beginning (the default), now or an RFC 3339 time.
    #[arg(
        long,
        default_value = "beginning",
        hide_default_value = true,
        requires = "consumes"
    )]
    start: Start,
    /// Name of the service's stream, such as shipments
    #[arg(long, value_parser = stream_name, requires = "publishes")]
    stream: Option<String>,
}

/// Generates and builds the service. A failed build undoes the changes.
pub async fn new_service(new: &NewService) -> anyhow::Result<()> {
    let service = format!("{}-service", new.name);
    ensure!(
        !workspace().join(service_folder(&service)).exists(),
        "{service} exists"
    );
    for event in &new.publishes {
        ensure!(
            !workspace().join(golden(event)).exists(),
            "another service publishes {event}"
        );
    }
    // A stream has one producer.
    let stream = new.stream();
    if !new.publishes.is_empty()
        && let Some(owner) = producer(&stream)?
    {
        bail!(
            "{} owns the stream {stream}: choose another one with --stream",
            owner.stream.service()
        );
    }
    let scope = new.scope(&service)?;
    let mut files = files(&scope)?;
    files.extend(new.missing_examples()?);
    if !workspace().join(PROMETHEUS_TARGETS).exists() {
        // Only the library's compose file has a Prometheus.
        files.retain(|(path, _)| !path.starts_with(PROMETHEUS_TARGETS));
    }
    let edits = edits(&service, &scope)?;
    let mut stop = ShutdownSignal::listen()?;
    for (path, text) in &files {
        let path = workspace().join(path);
        std::fs::create_dir_all(path.parent().context("the path has no parent")?)?;
        std::fs::write(path, text)?;
    }
    for edit in &edits {
        std::fs::write(workspace().join(edit.path), &edit.after)?;
    }
    let built = tokio::select! {
        built = build(&service) => built,
        () = stop.signalled() => Err(anyhow!("stopped")),
    };
    if let Err(error) = built {
        // Some files may not exist.
        let description = format!("docs/contracts/{service}.asyncapi.json");
        for path in files.iter().map(|(path, _)| path).chain([&description]) {
            let _ = std::fs::remove_file(workspace().join(path));
        }
        for folder in [service.clone(), format!("migrations/{service}")] {
            let _ = std::fs::remove_dir_all(workspace().join(folder));
        }
        for edit in &edits {
            std::fs::write(workspace().join(edit.path), &edit.before)?;
        }
        bail!(
            "{error}, so {service} is removed again. If the compiler refuses a name, begin the event with another word"
        );
    }
    report(&service, files.len(), &edits);
    Ok(())
}

/// A change of an existing file.
struct Edit {
    path: &'static str,
    before: String,
    after: String,
}

/// Adds the service to the files that list all services.
fn edits(service: &str, scope: &Scope) -> anyhow::Result<Vec<Edit>> {
    let edit = |path, change: &dyn Fn(&str) -> anyhow::Result<String>| {
        let before = std::fs::read_to_string(workspace().join(path)).context(path)?;
        let after = change(&before).context(path)?;
        anyhow::Ok(Edit {
            path,
            before,
            after,
        })
    };
    let member = format!("\n    \"{service}\",");
    let mut edits = vec![
        edit("Cargo.toml", &|text| {
            insert_after(text, "\nmembers = [", &member)
        })?,
        // The first build changes this file, so a failed build must restore it too.
        edit("Cargo.lock", &|text| Ok(text.to_owned()))?,
        edit("docker-compose.yml", &|text| {
            compose::add_service(text, scope)
        })?,
    ];
    // A team that does not use Kubernetes may have deleted the overlay.
    if workspace().join(OVERLAY).exists() {
        let resource = format!("\n  - ../../{service}/deploy/kubernetes");
        edits.push(edit(OVERLAY, &|text| {
            insert_after(text, "# One line for each service:", &resource)
        })?);
    }
    Ok(edits)
}

fn insert_after(text: &str, place: &str, insertion: &str) -> anyhow::Result<String> {
    ensure!(
        text.contains(place),
        "the file needs `{}`, which marks where a service goes",
        place.trim()
    );
    Ok(text.replacen(place, &format!("{place}{insertion}"), 1))
}

async fn build(service: &str) -> anyhow::Result<()> {
    // Renaming changes line lengths and import order.
    run(&["fmt", "--package", service]).await?;
    // The first build writes the new package into Cargo.lock, and this test writes the AsyncAPI
    // document. With the package `dev`, the dependencies get the features that they already have,
    // so they do not compile again.
    let describe = [
        "test",
        "--quiet",
        "--package",
        service,
        "--package=dev",
        "--lib",
    ];
    step(
        &format!("building {service} for the first time"),
        run(&describe),
    )
    .await
}

async fn run(arguments: &[&str]) -> anyhow::Result<()> {
    let mut cargo = cargo();
    cargo
        .args(arguments)
        .current_dir(workspace())
        .env("UPDATE_EXPECT", "1")
        .stdout(Stdio::null());
    let status = cargo.status().await?;
    ensure!(status.success(), "cargo {} failed", arguments[0]);
    Ok(())
}

/// The path and the text of every new file.
fn files(scope: &Scope) -> anyhow::Result<Vec<(String, String)>> {
    let mut files = Vec::new();
    for folder in [
        &*service_folder(TEMPLATE),
        "migrations/template-service",
        "docs/contracts",
    ] {
        for path in files_below(folder)? {
            let text = std::fs::read_to_string(library::root().join(&path))
                .with_context(|| path.clone())?;
            let repeated = match path.rsplit('/').next() {
                Some("samples.rs") => Some("for each consumed stream"),
                Some("ParcelPacked.v1.json") => Some("for each published event"),
                _ if folder == "docs/contracts" => continue,
                _ => None,
            };
            let once = vec![Scope::default()];
            for part in repeated.map_or(&once, |region| &scope.regions[region]) {
                let scope = part.within(scope);
                let text = if text.starts_with('{') {
                    scope.rename(&text)
                } else {
                    scope.render(&text)
                };
                if !text.is_empty() {
                    files.push((scope.rename(&path), text));
                }
            }
        }
    }
    let (queries, mut files): (Vec<_>, Vec<_>) = files
        .into_iter()
        .partition(|(path, _)| path.contains("/.sqlx/"));
    for (path, text) in queries {
        let query: Value = serde_json::from_str(&text)?;
        let [sql, hash] = ["query", "hash"].map(|field| query[field].as_str().unwrap_or_default());
        // sqlx finds a query under the hash of its text.
        let new: String = Sha256::digest(sql)
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        if files.iter().any(|(_, code)| code.contains(sql)) {
            files.push((path.replace(hash, &new), text.replace(hash, &new)));
        }
    }
    Ok(files)
}

impl NewService {
    /// The aggregate's name: the first event type without its last word.
    fn entity(&self) -> String {
        match self.publishes.first().map(|event| words(event)) {
            Some(words) => words[..words.len() - 1].join("_"),
            None => self.name.replace('-', "_"),
        }
    }

    fn stream(&self) -> String {
        self.stream
            .clone()
            .unwrap_or_else(|| plural(&self.entity()))
    }

    /// The template's substitutions and regions.
    fn scope(&self, service: &str) -> anyhow::Result<Scope> {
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
    fn missing_examples(&self) -> anyhow::Result<Vec<(String, String)>> {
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

fn report(service: &str, new_files: usize, edits: &[Edit]) {
    print_line!("\n{GREEN}✓{PLAIN} {BOLD}{service}{PLAIN}: {new_files} new files, and changes in");
    let paths: Vec<&str> = edits.iter().map(|edit| edit.path).collect();
    print_line!("  {}\n", paths.join(", "));
    print_line!("Test its guarantees on real servers, and run it beside the other services:");
    print_line!("  {CYAN}cargo test --workspace{PLAIN}");
    print_line!("  {CYAN}cargo dev{PLAIN}");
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
fn producer(stream: &str) -> anyhow::Result<Option<Contract>> {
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

fn golden(event: &str) -> String {
    format!("docs/contracts/{event}.v1.json")
}

/// The files in a folder of the library, with their paths from the library's root.
fn files_below(folder: &str) -> anyhow::Result<Vec<String>> {
    let mut files = Vec::new();
    for entry in WalkDir::new(library::root().join(folder)).sort_by_file_name() {
        let entry = entry?;
        // The Finder of macOS leaves this binary file in the folders that you open.
        if entry.file_type().is_file() && entry.file_name() != ".DS_Store" {
            files.push(
                entry
                    .path()
                    .strip_prefix(library::root())?
                    .to_string_lossy()
                    .into_owned(),
            );
        }
    }
    Ok(files)
}

/// `ShipmentRequested` as `shipment`, `requested`.
fn words(event: &str) -> Vec<String> {
    event
        .to_snake_case()
        .split('_')
        .map(str::to_owned)
        .collect()
}

fn plural(word: &str) -> String {
    match word.strip_suffix('y') {
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{stem}ies"),
        _ if ["ss", "sh", "ch", "x"]
            .iter()
            .any(|end| word.ends_with(end)) =>
        {
            format!("{word}es")
        }
        _ if word.ends_with('s') => word.to_owned(),
        _ => format!("{word}s"),
    }
}

fn service_name(name: &str) -> anyhow::Result<String> {
    let name = name.trim_end_matches("-service");
    let is_word = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_lowercase()) && word.chars().all(is_name_part)
    };
    ensure!(
        name.split('-').all(is_word),
        "expected a lowercase name, such as shipping or gift-cards"
    );
    Ok(name.to_owned())
}

fn stream_name(name: &str) -> anyhow::Result<String> {
    let name = name.to_lowercase();
    let is_word = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_lowercase()) && word.chars().all(is_name_part)
    };
    ensure!(
        name.split('_').all(is_word),
        "expected a name such as inventory or gift_cards"
    );
    Ok(name)
}

fn is_name_part(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit()
}

fn event_type(event: &str) -> anyhow::Result<String> {
    let is_letter = |c: char| c.is_ascii_alphanumeric();
    let is_type =
        event.starts_with(|c: char| c.is_ascii_uppercase()) && event.chars().all(is_letter);
    ensure!(
        is_type && words(event).len() > 1,
        "expected a noun and a verb in PascalCase, such as ShipmentRequested"
    );
    Ok(event.to_owned())
}

fn consumed_event(event: &str) -> anyhow::Result<(String, String)> {
    match event.split_once('/') {
        Some((stream, event)) => Ok((stream_name(stream)?, event_type(event)?)),
        None => bail!("expected STREAM/EVENT, such as rooms/RoomBooked"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn a_table_and_a_stream_get_the_english_plural() {
        assert_eq!(
            ["dish", "batch", "box", "address", "delivery", "key", "room"].map(plural),
            [
                "dishes",
                "batches",
                "boxes",
                "addresses",
                "deliveries",
                "keys",
                "rooms"
            ]
        );
    }
}
