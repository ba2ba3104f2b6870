//! One file for each mistake: the part as people write it, and nothing else.

pub mod ack_before_commit;
pub mod any_order;
pub mod delete_at_once;
pub mod delete_never;
pub mod dual_write;
pub mod duplicate_window;
pub mod highest_id;
pub mod mark_before_ack;
pub mod max_sequence;
pub mod no_event_id;
pub mod no_inbox;
pub mod no_skip_locked;
pub mod parallel_relays;
pub mod publish_first;
pub mod publish_in_transaction;
pub mod read_tables;
pub mod retry_publish;
pub mod unsupervised_relay;
