//! What became of each order: what order-service committed beside what billing charged.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};

use sqlx::PgPool;

/// What can go wrong with an order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Leak {
    /// A change had no effect.
    Lost,
    /// A change had its effect twice.
    Doubled,
    /// An effect of a change that was never committed.
    Uncommitted,
    /// The effects came in another order than the changes.
    Disordered,
    /// The effect came only when the fault was over or an operator had helped.
    Late,
    /// Work took much longer than it has to.
    Slow,
}

impl Leak {
    /// One word, or a few.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lost => "lost",
            Self::Doubled => "doubled",
            Self::Uncommitted => "never committed",
            Self::Disordered => "out of order",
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
    pub happened: String,
    /// What is wrong with it.
    pub leak: Option<Leak>,
}

/// All that one run shows.
#[derive(Debug)]
pub struct Tally {
    /// The orders, then what was measured.
    pub rows: Vec<Row>,
}

impl Tally {
    /// Compares the tables of both services.
    pub async fn read(db: &PgPool, measured: Vec<Row>) -> sqlx::Result<Self> {
        let mut orders: BTreeMap<i64, [Vec<Fact>; 2]> = BTreeMap::new();
        for (side, table) in ["changes", "charges"].into_iter().enumerate() {
            let facts = format!(
                "SELECT order_id, status, coalesce(at > (SELECT min(at) FROM deadline), false)
                 FROM {table} AS fact (order_id, status, at, place) ORDER BY place"
            );
            let facts: Vec<(i64, String, bool)> = sqlx::query_as(sqlx::AssertSqlSafe(facts)).fetch_all(db).await?;
            for (order, status, is_late) in facts {
                orders.entry(order).or_default()[side].push(Fact { status, is_late });
            }
        }
        let rows = orders.iter().map(|(order, [changes, charges])| Row {
            subject: format!("order {order}"),
            expected: listed(changes),
            happened: listed(charges),
            leak: leak(changes, charges),
        });
        Ok(Self { rows: rows.chain(measured).collect() })
    }

    /// How many rows have each leak.
    pub fn leaks(&self) -> BTreeMap<Leak, usize> {
        let mut leaks = BTreeMap::new();
        for leak in self.rows.iter().filter_map(|row| row.leak) {
            *leaks.entry(leak).or_default() += 1;
        }
        leaks
    }
}

impl Display for Tally {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let leaks: Vec<String> = self.leaks().iter().map(|(leak, count)| format!("{count} {}", leak.name())).collect();
        f.pad(&if leaks.is_empty() { "0".to_owned() } else { leaks.join(", ") })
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
        facts => facts.iter().map(|fact| &*fact.status).collect::<Vec<_>>().join(", "),
    }
}

/// The worst that is wrong with an order.
fn leak(changes: &[Fact], charges: &[Fact]) -> Option<Leak> {
    let committed: Vec<&str> = changes.iter().map(|fact| &*fact.status).collect();
    let charged: Vec<&str> = charges.iter().map(|fact| &*fact.status).collect();
    if committed.iter().any(|status| !charged.contains(status)) {
        Some(Leak::Lost)
    } else if charged.iter().any(|status| !committed.contains(status)) {
        Some(Leak::Uncommitted)
    } else if charged.iter().collect::<BTreeSet<_>>().len() < charged.len() {
        Some(Leak::Doubled)
    } else if committed != charged {
        Some(Leak::Disordered)
    } else {
        charges.iter().any(|fact| fact.is_late).then_some(Leak::Late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_leak_is_recognised() {
        let facts = |statuses: &[&str], is_late| -> Vec<Fact> {
            statuses.iter().map(|status| Fact { status: (*status).to_owned(), is_late }).collect()
        };
        for (changes, charges, is_late, expected) in [
            (&["placed", "paid"][..], &["placed", "paid"][..], false, None),
            (&["placed", "paid"], &["placed"], false, Some(Leak::Lost)),
            (&["placed"], &["placed", "placed"], false, Some(Leak::Doubled)),
            (&[], &["placed"], false, Some(Leak::Uncommitted)),
            (&["placed", "paid"], &["paid", "placed"], false, Some(Leak::Disordered)),
            (&["placed"], &["placed"], true, Some(Leak::Late)),
        ] {
            assert_eq!(leak(&facts(changes, false), &facts(charges, is_late)), expected, "{changes:?} {charges:?}");
        }
    }
}
