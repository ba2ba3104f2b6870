//! Receives the body of a request, so that its memory follows the bytes that have arrived.
//!
//! Without this module:
//!
//! 1. An unauthenticated client sends a body of 60 KiB, one byte to a packet, which is within every limit.
//! 2. hyper hands each byte on as a frame, which is a slice of a read buffer of several KiB.
//! 3. An extractor collects the frames, and so keeps all those buffers. A few dozen such requests
//!    hold a gigabyte.
//!
//! So the server copies the frames into larger ones before any extractor sees them.

use axum::body::{Body, BodyDataStream, Bytes, HttpBody};
use axum::extract::{Extension, Request};
use futures::TryStreamExt;
use futures::stream::try_unfold;

use crate::http::connections::Activity;

/// A frame is handed on once it has this size, so that a route can still stream a large upload.
const MIN_FRAME_BYTES: usize = 16 * 1024;

/// Replaces the request's body with one that has few frames. Nothing is read before the route asks
/// for the body, so a request without a valid token costs no memory.
pub async fn receive(Extension(activity): Extension<Activity>, request: Request) -> Request {
    activity.wait_for_route();
    if request.body().is_end_stream() {
        return request;
    }
    request.map(|body| {
        let state = (body.into_data_stream(), activity);
        Body::from_stream(try_unfold(state, async |(mut frames, activity)| {
            activity.wait_for_client();
            let frame = join_frames(&mut frames).await;
            activity.wait_for_route();
            frame.map(|frame| (!frame.is_empty()).then_some((frame, (frames, activity))))
        }))
    })
}

/// Returns an empty frame at the end of the body.
async fn join_frames(frames: &mut BodyDataStream) -> Result<Bytes, axum::Error> {
    let mut joined = Vec::new();
    while joined.len() < MIN_FRAME_BYTES
        && let Some(frame) = frames.try_next().await?
    {
        joined.extend_from_slice(&frame);
    }
    Ok(joined.into())
}
