//! What happens when an existing stream differs from the `STREAM_*` settings.
//!
//! A difference is no reason to stop the relay. A service is ready without its relay, so the deploy
//! would replace every instance, and then nobody would publish.

use std::time::Duration;

use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream::Stream;
use serde_json::Value;

use super::broker::{Broker, BrokerError, REQUEST_TIMEOUT};
use super::stream::max_age;
use crate::config::StreamConfig;

/// Returns a warning with its cure if the stream differs from `wanted`.
pub(crate) fn difference(stream: &Stream, wanted: &StreamConfig) -> Option<String> {
    let actual = &stream.cached_info().config;
    let mut flags = Vec::new();
    // Advice to lower the age to a mere default would delete what an administrator has chosen to keep.
    let age = max_age(stream);
    if age < wanted.max_age || (age > wanted.max_age && wanted.has_chosen_age()) {
        flags.push(format!("--max-age {:?}", wanted.max_age));
    }
    // The CLI refuses a number of bytes from 2 GiB on, and reads "MB" as MiB. The broker writes -1 for
    // a stream without a limit.
    let mebibytes = |bytes: i64| (bytes as u64).div_ceil(1024 * 1024);
    if let Some(size) = wanted.max_bytes.map(mebibytes)
        && size != mebibytes(actual.max_bytes)
    {
        flags.push(format!("--max-bytes {size}MB"));
    }
    if wanted.max_bytes.is_none() && actual.max_bytes > 0 {
        flags.push("--max-bytes=-1".to_owned());
    }
    if actual.duplicate_window != wanted.duplicate_window {
        flags.push(format!("--dupe-window {:?}", wanted.duplicate_window));
    }
    if actual.num_replicas != wanted.replicas {
        flags.push(format!("--replicas {}", wanted.replicas));
    }
    (!flags.is_empty()).then(|| {
        format!(
            "the stream differs from the STREAM_* settings, and is used as it is. Change the settings, or let an \
             administrator run this, which deletes what a lower limit no longer keeps: nats stream edit {} {}",
            actual.name,
            flags.join(" ")
        )
    })
}

/// Lets the stream keep its messages for `age`, unless it keeps them longer already. The age is never
/// lowered, because a rollback to a release with the old setting would then delete history.
///
/// # Errors
/// The request times out if this NATS user may not update the stream.
pub(crate) async fn raise_max_age(
    broker: &Broker,
    name: &str,
    age: Duration,
) -> Result<(), BrokerError> {
    let jetstream = broker.jetstream(REQUEST_TIMEOUT);
    // The settings stay JSON, because the client's struct would drop those of a newer server.
    let request = async |verb: &str, body: &Value| match jetstream
        .request(format!("STREAM.{verb}.{name}"), body)
        .await
    {
        Ok(Response::<Value>::Ok(mut info)) => Ok(info["config"].take()),
        Ok(Response::Err { error }) => Err(BrokerError::request(error)),
        Err(error) => Err(BrokerError::request(error)),
    };
    let mut config = request("INFO", &serde_json::json!({})).await?;
    let age = age.as_nanos() as u64;
    if config["max_age"]
        .as_u64()
        .is_some_and(|old| (1..age).contains(&old))
    {
        config["max_age"] = age.into();
        request("UPDATE", &config).await?;
        tracing::info!(stream = name, max_age = ?Duration::from_nanos(age), "raised the stream's max_age to the setting");
    }
    Ok(())
}
