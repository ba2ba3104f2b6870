//! The query parameters that select events, for lists and repairs alike.

use std::collections::BTreeSet;

use maud::{Html, html};
use outbox_core::admin::{self, InboxFilter, Operator, OperatorError, Selection, State, TimeBound};
use serde::{Deserialize, Serialize};
use service_kit::config::duration;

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

    pub fn includes(&self, service: &str) -> bool {
        self.service.is_empty() || self.service == service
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

    pub async fn resolve(&self, operator: &Operator) -> Result<InboxFilter, OperatorError> {
        let given = |text: &str| Some(text.trim().to_owned()).filter(|text| !text.is_empty());
        let invalid = |name, value| OperatorError::Refused(format!("invalid {name}: {value:?}"));
        given(&self.state)
            .map(|state| state.parse::<State>().map_err(|_| invalid("state", state)))
            .transpose()?;
        let id = given(&self.of)
            .map(|id| id.parse().map_err(|_| invalid("id", id)))
            .transpose()?;
        let since = match given(&self.since) {
            Some(age) => {
                let age = duration(&age).map_err(|reason| {
                    OperatorError::Refused(format!("invalid age {age:?}: {reason}"))
                })?;
                Some(operator.at(TimeBound::Ago(age)).await?)
            }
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
