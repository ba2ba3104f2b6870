//! The query parameters that select events, for lists and repairs alike.

use std::collections::BTreeSet;
use std::time::Duration;

use maud::{Html, html};
use serde::{Deserialize, Serialize};
use service_kit::config::duration;
use uuid::Uuid;

use crate::admin::{self, InboxFilter, Operator, OperatorError, Selection, State, TimeBound};
use crate::format::{fields, url};

/// An empty field matches everything.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Filter {
    pub service: String,
    pub subscription: String,
    /// An id; for some repairs, a worker or a kind of incident.
    pub of: String,
    pub state: String,
    pub r#type: String,
    pub aggregate: String,
    pub since: String,
    pub error: String,
}

impl Filter {
    pub fn of(service: &str, of: impl ToString) -> Self {
        Self {
            service: service.to_owned(),
            of: of.to_string(),
            ..Self::default()
        }
    }

    /// The address of the list at `path` with this filter, and with `more` parameters.
    pub fn url(&self, path: &str, more: &[(&str, &str)]) -> String {
        let fields = fields(self);
        let set = fields.iter().filter(|(_, value)| !value.is_empty());
        let query = set.map(|(name, value)| (&**name, &**value));
        url(path, &Vec::from_iter(query.chain(more.iter().copied())))
    }

    /// The conditions in words, such as `type OrderCreated, not older than 2h`.
    pub fn describe(&self) -> String {
        let conditions = [
            ("only", &self.of),
            ("subscription", &self.subscription),
            ("type", &self.r#type),
            ("aggregate", &self.aggregate),
            ("not older than", &self.since),
            ("error contains", &self.error),
        ];
        let set: Vec<String> = conditions
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| format!("{name} {value}"))
            .collect();
        if set.is_empty() {
            "none".to_owned()
        } else {
            set.join(", ")
        }
    }

    /// Returns the services among `reachable` whose events a list shows. If the filter is invalid, it
    /// returns none, and says once why.
    pub fn choose<'a>(
        &self,
        reachable: &'a [(&'a Operator, String)],
        errors: &mut Vec<OperatorError>,
    ) -> Vec<&'a (&'a Operator, String)> {
        if let Err(error) = self.parse() {
            errors.push(error);
            return Vec::new();
        }
        let is_chosen = |(_, name): &&(_, String)| self.service.is_empty() || self.service == *name;
        let chosen = Vec::from_iter(reachable.iter().filter(is_chosen));
        if chosen.is_empty() && errors.is_empty() {
            let unknown = format!("there is no service {:?}", self.service);
            errors.push(OperatorError::Refused(unknown));
        }
        chosen
    }

    /// Checks the fields that have a format, and returns the id and the age.
    fn parse(&self) -> Result<(Option<Uuid>, Option<Duration>), OperatorError> {
        let invalid = |name, value| OperatorError::Refused(format!("invalid {name}: {value:?}"));
        given(&self.state)
            .map(|state| state.parse::<State>().map_err(|_| invalid("state", state)))
            .transpose()?;
        let id = given(&self.of).map(|id| id.parse().map_err(|_| invalid("id", id)));
        let age = given(&self.since).map(|age| {
            duration(&age)
                .map_err(|reason| OperatorError::Refused(format!("invalid age {age:?}: {reason}")))
        });
        Ok((id.transpose()?, age.transpose()?))
    }

    /// Like [`resolve`](Self::resolve), but refuses an unknown aggregate.
    pub async fn resolve_for_repair(
        &self,
        operator: &Operator,
    ) -> Result<InboxFilter, OperatorError> {
        let filter = self.resolve(operator).await?;
        admin::ensure_aggregate(operator, filter.selection.aggregate.as_deref()).await?;
        Ok(filter)
    }

    pub async fn resolve(&self, operator: &Operator) -> Result<InboxFilter, OperatorError> {
        let (id, age) = self.parse()?;
        let since = match age {
            Some(age) => Some(operator.at(TimeBound::Ago(age)).await?),
            None => None,
        };
        let selection = Selection {
            ids: id.map(|id| vec![id]),
            aggregate: match given(&self.aggregate) {
                // A stored key may begin or end with white space.
                Some(_) => Some(admin::full_name(&[operator], &self.aggregate).await?),
                None => None,
            },
            event_type: given(&self.r#type),
            since,
            until: None,
        };
        Ok(InboxFilter {
            selection,
            subscription: given(&self.subscription),
            error: given(&self.error),
            ..InboxFilter::default()
        })
    }

    /// Stands for an empty list. All kinds of id look alike, so it offers the search that takes any.
    pub fn no_match(&self) -> Html {
        let typed = [&self.aggregate, &self.of]
            .into_iter()
            .find(|it| !it.is_empty());
        html! {
            p.quiet {
                "No event matches."
                @if let Some(id) = typed { " " a href=(url("/timeline", &[("of", id)])) { "Search for any kind of id" } "." }
            }
        }
    }

    pub fn form(&self, services: &[(&Operator, String)], extra_field: &Html) -> Html {
        // The chosen service stays in the list while its database is down.
        let names = services.iter().map(|(_, name)| &**name);
        let names: BTreeSet<&str> = names
            .chain([&*self.service])
            .filter(|name| !name.is_empty())
            .collect();
        html! {
            form #filter.filter {
                (choice("service", "Service", &self.service, names))
                (extra_field)
                (input("type", "Type", &self.r#type, "any"))
                (input("aggregate", "Aggregate", &self.aggregate, "key or type/key"))
                (input("since", "Not older than", &self.since, "2h"))
                (input("error", "Error contains", &self.error, ""))
                button { "Filter" }
            }
        }
    }
}

fn given(text: &str) -> Option<String> {
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

pub(super) fn input(name: &str, label: &str, value: &str, hint: &str) -> Html {
    html! { label { (label) input name=(name) value=(value) placeholder=(hint) autocomplete="off" spellcheck="false"; } }
}

pub(super) fn choice<'a>(
    name: &str,
    label: &str,
    chosen: &str,
    values: impl IntoIterator<Item = &'a str>,
) -> Html {
    html! {
        label {
            (label)
            select name=(name) {
                option value="" { "any" }
                @for value in values { option selected[value == chosen] { (value) } }
            }
        }
    }
}
