//! The names that exist: files, metrics, tables, settings, tests and log messages, read from the
//! code.

use std::collections::BTreeSet;

use crate::tree::{self, File};

/// Build output, which git ignores.
const IGNORED: [&str; 1] = ["target/"];

/// Variables that our programs read without clap, mostly within their dependencies.
const OTHER_VARIABLES: [&str; 8] = [
    "FAULT_SEED",
    "HTTPS_PROXY",
    "NO_PROXY",
    "OTEL_EXPORTER_OTLP_HEADERS",
    "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
    "OTEL_SERVICE_NAME",
    "OTEL_TRACES_SAMPLER",
    "SSL_CERT_FILE",
];

/// Everything that a page may name.
pub struct Known {
    files: Vec<File>,
    /// The names of the metrics' tables.
    pub metrics: BTreeSet<String>,
    /// Database tables and functions, Rust modules and parts of the benchmark: other names in snake
    /// case.
    pub snake_case: BTreeSet<String>,
    /// Flags of the programs as environment variables, and the variables of docker-compose.yml.
    pub settings: BTreeSet<String>,
}

impl Known {
    pub fn new() -> Self {
        let files = tree::files();
        let metrics = of_extension(&files, "rs")
            .flat_map(|file| metrics(&file.text))
            .collect();
        let of_database = ["CREATE TABLE ", "CREATE FUNCTION "];
        let of_database = of_extension(&files, "sql").flat_map(|file| {
            of_database
                .into_iter()
                .flat_map(|create| words_after(&file.text, create))
        });
        let modules = of_extension(&files, "rs").filter_map(|file| module(&file.path));
        let benches = of_extension(&files, "rs").filter(|file| file.path.contains("/benchmark/"));
        let parts = benches.flat_map(|file| words_after(&file.text, "fn "));
        let snake_case = of_database
            .chain(modules)
            .chain(parts)
            .map(str::to_owned)
            .collect();
        let flags = of_extension(&files, "rs").flat_map(|file| flags(&file.text));
        let variables = of_extension(&files, "yml")
            .flat_map(|file| words_after(&file.text, "${"))
            .chain(of_extension(&files, "rs").flat_map(|file| words_after(&file.text, "env = \"")))
            .map(str::to_owned);
        let others = OTHER_VARIABLES.map(str::to_owned);
        let settings = flags.chain(variables).chain(others).collect();
        Self {
            files,
            metrics,
            snake_case,
            settings,
        }
    }

    /// Every page of the repository.
    pub fn pages(&self) -> impl Iterator<Item = &File> {
        of_extension(&self.files, "md")
    }

    pub fn file(&self, path: &str) -> Option<&File> {
        self.files.iter().find(|file| file.path == path)
    }

    /// Whether a path is a file, a folder, or the end of a file's path, such as its name.
    pub fn has_path(&self, path: &str) -> bool {
        let folder = format!("{}/", path.trim_end_matches('/'));
        let ending = format!("/{path}");
        IGNORED.contains(&path)
            || self.files.iter().any(|file| {
                file.path == path || file.path.starts_with(&folder) || file.path.ends_with(&ending)
            })
    }

    /// Whether `cargo test module::name` selects a test. Cargo looks for that text in each test's
    /// path, and reports success if it finds none. So `module` must be the test's own module, and not
    /// one further up. `crash` lists its tests in a macro.
    pub fn has_test(&self, module: &str, name: &str) -> bool {
        let paths = [format!("/{module}.rs"), format!("/{module}/mod.rs")];
        let forms = [format!("fn {name}("), format!(" {name}:")];
        of_extension(&self.files, "rs")
            .filter(|file| paths.iter().any(|path| file.path.ends_with(path)))
            .any(|file| forms.iter().any(|form| file.text.contains(form)))
    }

    /// Whether a module has a function or a module of this name.
    pub fn has_item(&self, module: &str, item: &str) -> bool {
        let module = module.replace('_', "-");
        let is_part = |part: &str| part.trim_end_matches(".rs").replace('_', "-") == module;
        let mut files =
            of_extension(&self.files, "rs").filter(|file| file.path.split('/').any(is_part));
        let forms = [
            format!("fn {item}("),
            format!("fn {item}<"),
            format!("mod {item}"),
        ];
        files.any(|file| forms.iter().any(|form| file.text.contains(form)))
    }

    /// Whether one source file has these lines in this order. A comment `...` marks an omission.
    pub fn has_code(&self, block: &str) -> bool {
        let is_omission = |line: &&str| matches!(*line, "// ..." | "-- ...");
        let mut sources = self.files.iter().filter(|file| file.is(&["rs", "sql"]));
        sources.any(|file| {
            let mut lines = file.text.lines();
            let mut quoted = block
                .lines()
                .map(str::trim)
                .filter(|line| !is_omission(line));
            quoted.all(|quoted| lines.any(|line| line.trim() == quoted))
        })
    }

    /// Whether the code has a string that starts with this text.
    pub fn has_message(&self, text: &str) -> bool {
        let literal = format!("\"{text}");
        of_extension(&self.files, "rs").any(|file| file.text.contains(&literal))
    }
}

fn of_extension<'a>(files: &'a [File], extension: &'a str) -> impl Iterator<Item = &'a File> {
    files.iter().filter(move |file| file.is(&[extension]))
}

/// The module that a file is, by its path.
fn module(path: &str) -> Option<&str> {
    path.rsplit('/').next()?.strip_suffix(".rs")
}

fn words_after<'a>(text: &'a str, start: &'a str) -> impl Iterator<Item = &'a str> {
    let is_end = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    text.split(start)
        .skip(1)
        .filter_map(move |rest| rest.split(is_end).next())
}

/// The rows of a `metrics_table!`: a constant, the kind, and the name in quotes.
fn metrics(code: &str) -> Vec<String> {
    let kinds = [": Counter \"", ": Gauge \"", ": Histogram \""];
    kinds
        .iter()
        .flat_map(|kind| words_after(code, kind))
        .map(str::to_owned)
        .collect()
}

/// The fields that clap reads from an environment variable too, as the names of the variables.
fn flags(code: &str) -> Vec<String> {
    let arguments = code.split("#[arg(").skip(1).filter(|rest| {
        let options = rest.split(")]").next().unwrap_or_default();
        options.split(',').any(|option| option.trim() == "env")
    });
    let field = |rest: &str| {
        rest.split(")]")
            .nth(1)?
            .split(':')
            .next()?
            .split_whitespace()
            .last()
            .map(str::to_uppercase)
    };
    arguments.filter_map(field).collect()
}

#[test]
fn metrics_and_settings_are_found_in_code() {
    assert_eq!(
        metrics(r#"FAILED: Counter "outbox_failed_total" ["event_type"] "Events";"#),
        ["outbox_failed_total"]
    );
    assert_eq!(
        flags("#[arg(long, env)]\n    pub relay_batch: usize,\n#[arg(long)]\n    pub yes: bool,"),
        ["RELAY_BATCH"]
    );
    let known = Known::new();
    assert!(known.metrics.len() > 20, "{:?}", known.metrics);
    assert!(known.settings.len() > 30, "{:?}", known.settings);
}
