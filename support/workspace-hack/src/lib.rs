//! Gives each dependency one set of features, so that it compiles once.
//!
//! Otherwise cargo builds sqlx, tokio and rustls for the query macros and again for the programs,
//! and once more for each `cargo test -p`. Only `test-support` depends on this crate, so the image
//! does not contain it.
//!
//! `cargo hakari generate` updates the manifest. A stale one costs build time and nothing else.
