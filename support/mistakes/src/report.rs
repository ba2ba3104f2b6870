//! Compares committed orders with their charges.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};

use sqlx::PgPool;

/// What can go wrong with an order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Anomaly {
    /// A change had no effect.
    Lost,
    /// A change had its effect twice.
    Duplicated,
    /// An effect of a change that was never committed.
    Uncommitted,
    /// The effects came in another order than the changes.
    OutOfOrder,
    /// The effect came only when the fault was over or an operator had helped.
    Late,
    /// Work took much longer than it has to.
    Slow,
}

impl Anomaly {
    /// The label in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lost => "lost",
            Self::Duplicated => "duplicated",
            Self::Uncommitted => "never committed",
            Self::OutOfOrder => "out of order",
            Self::Late => "late",
            Self::Slow => "slow",
        }
    }
}

/// One line of a run.
#[derive(Debug)]
pub struct Row {
    /// The order, or what was measured.
    pub subject: String,
    /// What the customer or the operator could expect.
    pub expected: String,
    /// What happened.
    pub actual: String,
    /// What is wrong with it.
    pub anomaly: Option<Anomaly>,
}

/// The result of one run.
#[derive(Debug)]
pub struct Report {
    /// The orders, then what was measured.
    pub rows: Vec<Row>,
}

impl Report {
    /// Compares the tables of both services.
    pub async fn read(db: &PgPool, measured: Vec<Row>) -> sqlx::Result<Self> {
        let mut orders: BTreeMap<i64, [Vec<Fact>; 2]> = BTreeMap::new();
        for (side, table) in ["changes", "charges"].into_iter().enumerate() {
            let facts = format!(
                "SELECT order_id, status, coalesce(at > (SELECT min(at) FROM deadline), false)
                 FROM {table} AS fact (order_id, status, at, position) ORDER BY position"
            );
            let facts: Vec<(i64, String, bool)> = sqlx::query_as(sqlx::AssertSqlSafe(facts))
                .fetch_all(db)
                .await?;
            for (order, status, is_late) in facts {
                orders.entry(order).or_default()[side].push(Fact { status, is_late });
            }
        }
        let rows = orders.iter().map(|(order, [changes, charges])| Row {
            subject: format!("order {order}"),
            expected: listed(changes),
            actual: listed(charges),
            anomaly: anomaly(changes, charges),
        });
        Ok(Self {
            rows: rows.chain(measured).collect(),
        })
    }

    /// How many rows have each anomaly.
    pub fn anomalies(&self) -> BTreeMap<Anomaly, usize> {
        let mut anomalies = BTreeMap::new();
        for anomaly in self.rows.iter().filter_map(|row| row.anomaly) {
            *anomalies.entry(anomaly).or_default() += 1;
        }
        anomalies
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let anomalies: Vec<String> = self
            .anomalies()
            .iter()
            .map(|(anomaly, count)| format!("{count} {}", anomaly.name()))
            .collect();
        f.pad(&if anomalies.is_empty() {
            "no anomaly".to_owned()
        } else {
            anomalies.join(", ")
        })
    }
}

#[derive(Debug)]
struct Fact {
    status: String,
    is_late: bool,
}

fn listed(facts: &[Fact]) -> String {
    match facts {
        [] => "nothing".to_owned(),
        facts => facts
            .iter()
            .map(|fact| &*fact.status)
            .collect::<Vec<_>>()
            .join(", "),
    }
}

/// The most severe anomaly of an order.
fn anomaly(changes: &[Fact], charges: &[Fact]) -> Option<Anomaly> {
    let committed: Vec<&str> = changes.iter().map(|fact| &*fact.status).collect();
    let charged: Vec<&str> = charges.iter().map(|fact| &*fact.status).collect();
    if committed.iter().any(|status| !charged.contains(status)) {
        Some(Anomaly::Lost)
    } else if charged.iter().any(|status| !committed.contains(status)) {
        Some(Anomaly::Uncommitted)
    } else if charged.iter().collect::<BTreeSet<_>>().len() < charged.len() {
        Some(Anomaly::Duplicated)
    } else if committed != charged {
        Some(Anomaly::OutOfOrder)
    } else {
        charges
            .iter()
            .any(|fact| fact.is_late)
            .then_some(Anomaly::Late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_anomaly_is_recognised() {
        let facts = |statuses: &[&str], is_late| -> Vec<Fact> {
            statuses
                .iter()
                .map(|status| Fact {
                    status: (*status).to_owned(),
                    is_late,
                })
                .collect()
        };
        for (changes, charges, is_late, expected) in [
            (
                &["placed", "paid"][..],
                &["placed", "paid"][..],
                false,
                None,
            ),
            (&["placed", "paid"], &["placed"], false, Some(Anomaly::Lost)),
            (
                &["placed"],
                &["placed", "placed"],
                false,
                Some(Anomaly::Duplicated),
            ),
            (&[], &["placed"], false, Some(Anomaly::Uncommitted)),
            (
                &["placed", "paid"],
                &["paid", "placed"],
                false,
                Some(Anomaly::OutOfOrder),
            ),
            (&["placed"], &["placed"], true, Some(Anomaly::Late)),
        ] {
            assert_eq!(
                anomaly(&facts(changes, false), &facts(charges, is_late)),
                expected,
                "{changes:?} {charges:?}"
            );
        }
    }
}
