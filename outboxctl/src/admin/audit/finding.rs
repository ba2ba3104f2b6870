//! Audit results.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

/// How many findings of one kind an audit keeps for each service. A wrong setting can make every event
/// of an outbox a finding, and they would not fit into memory.
pub const MAX_FINDINGS: usize = 10_000;

/// The kind of violation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum FindingKind {
    /// A business row has changed without an event. For example, order 42 is at version 3, but the
    /// outbox has no event 3.
    RowWithoutEvent,
    /// An event reports a change that its business row lacks. For example, the outbox has event 3
    /// of order 42, but the order is at version 2.
    EventWithoutRow,
    /// The outbox lacks an event between two others of an aggregate.
    SequenceGap,
    /// An event is not published, or its stream does not have it.
    EventWithoutPublication,
    /// A stream has an event that its outbox does not have.
    PublicationWithoutEvent,
    /// A published event has not taken effect at its consumer.
    PublicationWithoutEffect,
    /// A consumer processed an event that its producer does not have.
    EffectWithoutEvent,
    /// Something that must happen once has happened twice, such as two payments for one order.
    DoubleEffect,
}

impl std::fmt::Display for FindingKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(
            &serde_json::json!(self)
                .as_str()
                .unwrap_or_default()
                .replace('_', " "),
        )
    }
}

/// One violation of the guarantee.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    /// What is wrong.
    pub kind: FindingKind,
    /// The service in whose data the violation was found.
    pub service: String,
    /// The event or the aggregate.
    pub id: String,
    /// A description.
    pub detail: String,
}

/// What an audit compared, and what it found.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Audit {
    /// How many rows, events, messages and effects were compared.
    pub checked: BTreeMap<String, i64>,
    /// What the audit could not compare, and why.
    pub notes: BTreeSet<String>,
    /// The streams that a service consumes, but whose producer's database was not given.
    pub missing_producers: BTreeSet<String>,
    /// What is wrong.
    pub findings: Vec<Finding>,
    /// The settings that have probably caused some of the findings, although nothing is lost.
    pub likely_causes: BTreeSet<String>,
    /// How many findings each kind and service has had, including those that were not kept.
    #[serde(skip)]
    totals: BTreeMap<(FindingKind, String), usize>,
}

impl Audit {
    pub(crate) fn find(
        &mut self,
        kind: FindingKind,
        service: &str,
        id: impl ToString,
        detail: String,
    ) {
        let total = self.totals.entry((kind, service.to_owned())).or_default();
        *total += 1;
        if *total > MAX_FINDINGS {
            return;
        }
        self.findings.push(Finding {
            kind,
            service: service.to_owned(),
            id: id.to_string(),
            detail,
        });
    }

    /// Returns true if the audit has left out findings of the same kind and service as `finding`.
    pub fn has_more_like(&self, finding: &Finding) -> bool {
        let total = self.totals.get(&(finding.kind, finding.service.clone()));
        total > Some(&MAX_FINDINGS)
    }

    pub(crate) fn count(&mut self, what: String, count: i64) {
        *self.checked.entry(what).or_default() += count;
    }

    pub(crate) fn note(&mut self, note: String) {
        self.notes.insert(note);
    }
}
