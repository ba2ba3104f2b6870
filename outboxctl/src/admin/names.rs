//! The names that an operator types: `order/42`, a key alone, a UUID in upper case, or the end of a
//! UUID as the web UI shows it.
//!
//! A comparison with `aggregate_type || '/' || aggregate_id` can use no index, and reads the whole
//! table. So the SQL conditions here first work out which keys a name can stand for.

use std::collections::BTreeSet;

use sqlx::AssertSqlSafe;
use uuid::Uuid;

use super::action::actions_on;
use super::error::OperatorError;
use super::hooks::{AggregateTable, aggregate_tables};
use super::operator::Operator;
use crate::format::shell_word;

/// How many digits of a UUID the web UI's tables show.
const SHORT_ID_DIGITS: usize = 8;

/// Returns the keys that `name` can stand for, beginning with `name` itself. Both a type and a key
/// may contain a slash, so `a/b/c` gives `a/b/c`, `b/c` and `c`.
pub(super) fn keys(name: &str) -> Vec<&str> {
    let after_slashes = name.match_indices('/').map(|(slash, _)| &name[slash + 1..]);
    std::iter::once(name).chain(after_slashes).collect()
}

pub(super) fn keys_of_all(names: &[String]) -> Vec<&str> {
    names.iter().flat_map(|name| keys(name)).collect()
}

/// An SQL array of the outbox's aggregate types. The outbox's index begins with the type, so a key
/// alone is found only together with this list. Each type costs one step through that index.
macro_rules! outbox_types {
    () => {
        "ARRAY(WITH RECURSIVE types (name) AS (
             SELECT min(aggregate_type) FROM outbox_events
             UNION ALL
             SELECT (SELECT min(aggregate_type) FROM outbox_events WHERE aggregate_type > name) FROM types WHERE name IS NOT NULL
         ) SELECT name FROM types WHERE name IS NOT NULL)"
    };
}
pub(super) use outbox_types;

/// An SQL condition: the event or the delivery `$row` belongs to the aggregate whose [`keys`] are $2.
/// If `a/b` is both a key and a type with a key, it means the second.
///
/// The condition settles on one key, because only then does the index return the events in order.
/// With a list of keys, each page of a replay would sort the whole aggregate.
macro_rules! is_outbox_aggregate {
    ($row:literal) => {
        concat!(
            "(", $row, ".aggregate_type = ANY (", $crate::admin::names::outbox_types!(), ")
              AND $2[1] IN (", $row, ".aggregate_id, ", $row, ".aggregate_type || '/' || ", $row, ".aggregate_id)
              AND ", $row, ".aggregate_id = (
                  SELECT key FROM unnest(", $crate::admin::names::outbox_types!(), ") type,
                                  unnest($2) key,
                                  LATERAL (SELECT FROM outbox_events WHERE (aggregate_type, aggregate_id) = (type, key) LIMIT 1) stored
                  WHERE $2[1] IN (key, type || '/' || key)
                  ORDER BY length(key) LIMIT 1))"
        )
    };
}
pub(super) use is_outbox_aggregate;

/// An SQL condition: one of `$names`, whose [`keys`] are `$keys`, names the aggregate of this row of an
/// inbox. The row's type is `aggregate_type` or `$other_type`.
///
/// An unordered subscription stores `unordered:<event id>` as the aggregate type, so by default the
/// other type is the real one from the message's header.
macro_rules! is_inbox_aggregate {
    ($names:literal, $keys:literal) => {
        $crate::admin::names::is_inbox_aggregate!($names, $keys, "(headers ->> 'ce-aggregatetype')")
    };
    ($names:literal, $keys:literal, $other_type:literal) => {
        concat!(
            "(aggregate_id = ANY (",
            $keys,
            ")
              AND ARRAY[aggregate_id, aggregate_type || '/' || aggregate_id, ",
            $other_type,
            " || '/' || aggregate_id] && ",
            $names,
            ")"
        )
    };
}
pub(super) use is_inbox_aggregate;

/// The same for a row of `inbox_timeouts`.
macro_rules! is_timeout_aggregate {
    ($names:literal, $keys:literal) => {
        concat!(
            "(key = ANY (",
            $keys,
            ") AND ARRAY[key, (headers ->> 'ce-aggregatetype') || '/' || key] && ",
            $names,
            ")"
        )
    };
}
pub(super) use is_timeout_aggregate;

/// Returns `typed` as the databases spell it. A UUID may be typed in any form that the HTTP APIs
/// accept, such as upper case. Keys are case-sensitive, so a name that exists as typed stays.
pub async fn stored_spelling(
    operators: &[&Operator],
    typed: &str,
) -> Result<String, OperatorError> {
    let typed = without_padding(operators, typed).await?;
    let (prefix, key) = split(typed);
    if let Ok(id) = Uuid::try_parse(key) {
        let usual = format!("{prefix}{id}");
        if usual != typed
            && !is_known(operators, typed).await?
            && is_known(operators, &usual).await?
        {
            return Ok(usual);
        }
    }
    Ok(typed.to_owned())
}

/// Like [`stored_spelling`], but also accepts what the web UI prints: `order 42`, and a short id such
/// as `…9f3a61c2`, with or without the dots. A short id reads whole tables, because no index knows how
/// an id ends.
///
/// Fails with [`OperatorError::Refused`] if several ids end in these digits.
pub async fn full_name(operators: &[&Operator], typed: &str) -> Result<String, OperatorError> {
    let typed = without_padding(operators, typed).await?;
    if let Some((kind, key)) = typed.split_once(char::is_whitespace)
        && !is_known(operators, typed).await?
    {
        let name = with_full_id(operators, &format!("{kind}/{}", key.trim_start())).await?;
        if is_known(operators, &name).await? {
            return Ok(name);
        }
    }
    with_full_id(operators, typed).await
}

async fn with_full_id(operators: &[&Operator], typed: &str) -> Result<String, OperatorError> {
    let (prefix, key) = split(typed);
    let digits = key.trim_start_matches(['…', '.']).to_ascii_lowercase();
    let is_short =
        digits.len() == SHORT_ID_DIGITS && digits.chars().all(|digit| digit.is_ascii_hexdigit());
    if !is_short || is_known(operators, typed).await? {
        return stored_spelling(operators, typed).await;
    }
    let mut ids = BTreeSet::new();
    for operator in operators {
        let query = sqlx::query_scalar::<_, String>(IDS_THAT_END_IN).bind(&digits);
        let found = query.fetch_all(&operator.db).await;
        ids.extend(found.map_err(|error| operator.context(error))?);
    }
    ids.retain(|id| Uuid::try_parse(id).is_ok());
    match &Vec::from_iter(ids)[..] {
        [] => Ok(typed.to_owned()),
        [id] => Ok(format!("{prefix}{id}")),
        several => Err(OperatorError::Refused(format!(
            "several ids end in {digits}: {}",
            several.join(", ")
        ))),
    }
}

/// Fails unless this database has a trace of the aggregate `name`. A repair of a mistyped name would
/// otherwise succeed, and the operator would take the real aggregate for repaired.
pub async fn ensure_aggregate(
    operator: &Operator,
    name: Option<&str>,
) -> Result<(), OperatorError> {
    let Some(name) = name else { return Ok(()) };
    if has_trace(operator, name, &[]).await? || has_row(operator, name).await? {
        return Ok(());
    }
    Err(OperatorError::Refused(format!(
        "this database has no aggregate {name}, so nothing was changed. Check the name, and that \
         retention has left its events: outboxctl show {}",
        shell_word(name)
    )))
}

/// Does the same for a repair of the outbox, which has nothing to do for an aggregate that the
/// service only consumes. In order-service, for example, the id of `OrderCreated` also names a payment.
pub async fn ensure_own_aggregate(
    operator: &Operator,
    name: Option<&str>,
) -> Result<(), OperatorError> {
    ensure_aggregate(operator, name).await?;
    let Some(name) = name else { return Ok(()) };
    let query = sqlx::query_scalar(IS_ONLY_CONSUMED).bind(None::<Uuid>);
    if query.bind(keys(name)).fetch_one(&operator.db).await? {
        return Err(OperatorError::Refused(format!(
            "this outbox has no event of {name}, so nothing was changed. Use the database of its producer"
        )));
    }
    Ok(())
}

/// Returns true if any of these databases has a trace of the event or the aggregate `name`.
pub async fn is_known(operators: &[&Operator], name: &str) -> Result<bool, OperatorError> {
    let id = Uuid::try_parse(name).ok();
    let ids = Vec::from_iter(id.filter(|id| id.to_string() == name));
    for operator in operators {
        let found = has_trace(operator, name, &ids).await;
        if found.map_err(|error| operator.context(error))? {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn has_trace(operator: &Operator, aggregate: &str, events: &[Uuid]) -> sqlx::Result<bool> {
    let keys = keys(aggregate);
    let query = sqlx::query_scalar(IS_KNOWN).bind(events).bind(&keys);
    if query.fetch_one(&operator.db).await? {
        return Ok(true);
    }
    // A replay records only what the operator has typed, which proves nothing.
    let actions = actions_on(operator, events, &[aggregate.to_owned()], &keys).await?;
    Ok(actions.iter().any(|action| action.command != "replay"))
}

/// Returns true if a table of the service has the aggregate, whose events retention may have deleted.
async fn has_row(operator: &Operator, name: &str) -> sqlx::Result<bool> {
    for AggregateTable {
        table,
        aggregate_type,
        ..
    } in aggregate_tables(&operator.db).await?
    {
        let key = name
            .strip_prefix(&format!("{aggregate_type}/"))
            .unwrap_or(name);
        let query = format!("SELECT EXISTS (SELECT FROM {table} WHERE id::text = $1)");
        let query = sqlx::query_scalar(AssertSqlSafe(query)).bind(key);
        if query.fetch_one(&operator.db).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Removes the white space that comes with a pasted name, unless it is part of a stored key.
async fn without_padding<'a>(
    operators: &[&Operator],
    typed: &'a str,
) -> Result<&'a str, OperatorError> {
    let is_padded = typed.trim() != typed && !is_known(operators, typed).await?;
    Ok(if is_padded { typed.trim() } else { typed })
}

/// Splits `order/42` into `order/` and `42`.
fn split(name: &str) -> (&str, &str) {
    name.split_at(name.rfind('/').map_or(0, |slash| slash + 1))
}

/// Counts, because with `EXISTS` the planner may scan a table in the hope of an early match.
const IS_KNOWN: &str = concat!(
    "SELECT (SELECT count(*) FROM outbox_events WHERE event_id = ANY ($1))
          + (SELECT count(*) FROM outbox_events event WHERE ",
    is_outbox_aggregate!("event"),
    ")    + (SELECT count(*) FROM processed_events WHERE event_id = ANY ($1))
          + (SELECT count(*) FROM inbox_sequences WHERE ",
    is_inbox_aggregate!("$2[1:1]", "$2", "aggregate_type"),
    ")    + (SELECT count(*) FROM parked_events WHERE event_id = ANY ($1) OR ",
    is_inbox_aggregate!("$2[1:1]", "$2"),
    ")    + (SELECT count(*) FROM dead_letters WHERE event_id = ANY ($1) OR dead_letter_id = ANY ($1) OR ",
    is_inbox_aggregate!("$2[1:1]", "$2"),
    ")    + (SELECT count(*) FROM inbox_timeouts WHERE event_id = ANY ($1) OR NOT is_started AND ",
    is_timeout_aggregate!("$2[1:1]", "$2"),
    ") > 0"
);

const IS_ONLY_CONSUMED: &str = concat!(
    "SELECT (SELECT count(*) FROM outbox_events event WHERE ",
    is_outbox_aggregate!("event"),
    ") = 0 AND (SELECT count(*) FROM inbox_sequences WHERE consumer <> 'timeouts' AND ",
    is_inbox_aggregate!("$2[1:1]", "$2", "aggregate_type"),
    ") > 0"
);

/// Searches the tables whose ids the web UI shortens.
const IDS_THAT_END_IN: &str = "
SELECT DISTINCT id FROM (
    SELECT event_id, aggregate_id FROM outbox_events
    UNION ALL SELECT event_id, aggregate_id FROM parked_events
    UNION ALL SELECT coalesce(event_id, dead_letter_id), aggregate_id FROM dead_letters
    UNION ALL SELECT event_id, key FROM inbox_timeouts
) stored, unnest(ARRAY[event_id::text, aggregate_id]) id
WHERE $1 IN (right(event_id::text, 8), lower(right(aggregate_id, 8))) AND lower(right(id, 8)) = $1
LIMIT 10";
