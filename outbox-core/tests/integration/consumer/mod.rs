//! The consumer: one effect for each event, in the order of its aggregate, for any deliveries.

mod aggregate_batch;
mod any_message;
mod duplicates;
mod epochs;
mod failures;
mod interruptions;
mod isolation;
mod isolation_at_volume;
mod leases;
mod new_name;
mod order;
mod plans;
mod releases;
mod slow_statements;
mod subscriptions;
mod timeouts;
mod transactions;
mod unhandled;
mod versions;
mod waiting;
