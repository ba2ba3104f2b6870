//! `cargo dev`, at the library's pinned revision.

fn main() -> std::process::ExitCode {
    devkit::main()
}
