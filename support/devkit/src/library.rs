//! Finds the library's checkout, which holds the service template.

use std::path::{Path, PathBuf};

use test_support::{TEMPLATE, service_folder, workspace};

/// Returns true if the workspace is a clone of the library, and so has the template.
pub fn has_template() -> bool {
    workspace().join(service_folder(TEMPLATE)).exists()
}

/// The root folder of the library's sources.
///
/// In your own repository, this is the checkout that cargo made for the git dependency. A new
/// service therefore always fits the revision that `Cargo.toml` pins.
pub fn root() -> PathBuf {
    if has_template() {
        workspace()
    } else {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
    }
}
