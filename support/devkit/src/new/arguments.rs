//! The arguments of `cargo dev new`, and the names that follow from them.

use anyhow::{bail, ensure};
use clap::Args;
use heck::ToSnakeCase;
use outbox_core::Start;

/// The service to generate.
#[derive(Debug, Args)]
pub struct NewService {
    /// Name of the service, such as shipping for shipping-service
    #[arg(value_parser = service_name)]
    pub(super) name: String,
    /// Events to consume, such as rooms/RoomBooked
    ///
    /// Separate several events with commas.
    #[arg(long, value_name = "STREAM/EVENT", value_delimiter = ',', value_parser = consumed_event)]
    pub(super) consumes: Vec<(String, String)>,
    /// Events to publish, such as ShipmentRequested
    ///
    /// Separate several events with commas.
    ///
    /// Each event after the first gets a route that changes a row.
    #[arg(long, value_name = "EVENT", value_delimiter = ',', value_parser = event_type)]
    #[arg(required_unless_present = "consumes")]
    pub(super) publishes: Vec<String>,
    /// Where to start reading the consumed streams
    ///
    /// Give beginning (the default), now or an RFC 3339 time.
    #[arg(
        long,
        default_value = "beginning",
        hide_default_value = true,
        requires = "consumes"
    )]
    pub(super) start: Start,
    /// Name of the service's stream, such as shipments
    #[arg(long, value_parser = stream_name, requires = "publishes")]
    pub(super) stream: Option<String>,
}

impl NewService {
    /// The aggregate's name: the first event type without its last word.
    pub(super) fn entity(&self) -> String {
        match self.publishes.first().map(|event| words(event)) {
            Some(words) => words[..words.len() - 1].join("_"),
            None => self.name.replace('-', "_"),
        }
    }

    pub(super) fn stream(&self) -> String {
        self.stream
            .clone()
            .unwrap_or_else(|| plural(&self.entity()))
    }
}

/// `ShipmentRequested` as `shipment`, `requested`.
pub fn words(event: &str) -> Vec<String> {
    event
        .to_snake_case()
        .split('_')
        .map(str::to_owned)
        .collect()
}

pub fn plural(word: &str) -> String {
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
