//! Rejects stream settings that would break the guarantees.

use async_nats::jetstream::stream::{Config, DiscardPolicy};

/// The variant's name in lower case, as NATS writes it.
pub(crate) fn enum_name(choice: impl std::fmt::Debug) -> String {
    format!("{choice:?}").to_lowercase()
}

pub(super) fn check(config: &Config) -> Result<(), String> {
    const LOSES: &str = "the stream would lose events";
    const REFUSES: &str = "the stream would accept no event";
    let is_set = |is_set: bool| if is_set { "set" } else { "unset" }.to_owned();
    let sources = config
        .sources
        .as_ref()
        .is_some_and(|sources| !sources.is_empty());
    for (setting, value, must_be, because) in [
        ("retention", enum_name(config.retention), "limits", LOSES),
        ("storage", enum_name(config.storage), "file", LOSES),
        (
            "persist_mode",
            config.persist_mode.map_or("default".to_owned(), enum_name),
            "default",
            LOSES,
        ),
        (
            "no_ack",
            config.no_ack.to_string(),
            "false",
            "the relay would wait for acks that never come",
        ),
        ("sealed", config.sealed.to_string(), "false", REFUSES),
        ("mirror", is_set(config.mirror.is_some()), "unset", REFUSES),
        (
            "sources",
            is_set(sources),
            "unset",
            "the stream would mix in the messages of other streams",
        ),
        (
            "subject_transform",
            is_set(config.subject_transform.is_some()),
            "unset",
            "consumers would miss the events",
        ),
        (
            "subject_delete_marker_ttl",
            is_set(config.subject_delete_marker_ttl.is_some()),
            "unset",
            "the broker would add messages that are not events",
        ),
    ] {
        if value != must_be {
            return Err(format!(
                "{setting} is {value}, must be {must_be}: {because}"
            ));
        }
    }
    if config.discard == DiscardPolicy::Old && (config.max_bytes > 0 || config.max_messages > 0) {
        return Err(format!(
            "discard is old, must be new: at max_bytes or max_msgs {LOSES}"
        ));
    }
    if config.max_messages_per_subject > 0 {
        let because = if config.discard_new_per_subject {
            "a full subject would hold up the others"
        } else {
            LOSES
        };
        return Err(format!(
            "max_msgs_per_subject is {}, must be -1: {because}",
            config.max_messages_per_subject
        ));
    }
    Ok(())
}
