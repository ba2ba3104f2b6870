//! The two services as programs: settings, connections, startup and shutdown.

mod connections;
mod lifecycle;
mod retention;
mod secrets;
mod settings;
