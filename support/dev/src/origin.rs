//! The git repository from which a team's repository fetches the library.

use std::path::Path;

use anyhow::{Context, anyhow};
use url::{Host, Url};

/// The address of a git repository, in the form that cargo accepts, and without a password.
#[derive(Debug)]
pub struct Origin(Url);

impl Origin {
    /// Reads an address in any form that `git clone` accepts. A relative path starts at `base`.
    pub fn parse(address: &str, base: &Path) -> anyhow::Result<Self> {
        let mut url = match address.split_once(':') {
            Some((_, rest)) if rest.starts_with("//") => Url::parse(address)?,
            // Cargo does not accept SSH's short form, such as git@git.example:team/library.git.
            Some((host, path)) if !host.contains('/') => {
                Url::parse(&format!("ssh://{host}/{}", path.trim_start_matches('/')))?
            }
            _ => {
                let path = base.join(address).canonicalize();
                Url::from_file_path(path.context(address.to_owned())?)
                    .map_err(|()| anyhow!("{address} is not a usable path"))?
            }
        };
        // The URL ends up in Cargo.toml, where the whole team could read a token. Over HTTP, the
        // user name may be the token. Both calls fail only for a path, which has no credentials.
        let _ = url.set_password(None);
        if url.scheme().starts_with("http") {
            let _ = url.set_username("");
        }
        Ok(Self(url))
    }

    /// The URL for git and for `Cargo.toml`.
    pub fn url(&self) -> &str {
        self.0.as_str()
    }

    /// Returns true if the address means something else, or nothing, on another machine.
    pub fn is_local(&self) -> bool {
        // In a URL whose scheme it does not know, such as git://, `Url` takes every host for a name.
        match self.0.host_str().map(Host::parse) {
            Some(Ok(Host::Domain(name))) => name == "localhost",
            Some(Ok(Host::Ipv4(address))) => address.is_loopback(),
            Some(Ok(Host::Ipv6(address))) => address.is_loopback(),
            Some(Err(_)) => false,
            None => true,
        }
    }

    /// The beginning of a link to one of the repository's files at `revision`, as GitHub and GitLab
    /// form it. A link into a folder cannot name a revision, and shows what is checked out there.
    pub fn web_prefix(&self, revision: &str) -> String {
        let path = self.0.path().trim_end_matches('/').trim_end_matches(".git");
        match (self.0.scheme(), self.0.host_str()) {
            (_, None) => format!("file://{}/", path.trim_end_matches('/')),
            ("http" | "https", _) => {
                let server = self.0.origin().ascii_serialization();
                format!("{server}{path}/blob/{revision}/")
            }
            (_, Some(host)) => format!("https://{host}{path}/blob/{revision}/"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(address: &str) -> Origin {
        Origin::parse(address, Path::new("/")).unwrap()
    }

    #[test]
    fn the_short_form_of_ssh_becomes_a_url() {
        let origin = origin("git@git.example:team/library.git");
        assert_eq!(origin.url(), "ssh://git@git.example/team/library.git");
        assert_eq!(
            origin.web_prefix("ee5b31bf"),
            "https://git.example/team/library/blob/ee5b31bf/"
        );
    }

    #[test]
    fn a_token_is_not_copied() {
        for address in [
            "https://ci:token@git.example/library",
            "https://token@git.example/library",
        ] {
            assert_eq!(origin(address).url(), "https://git.example/library");
        }
    }

    #[test]
    fn paths_and_loopback_are_local() {
        for address in [
            ".",
            "file:///srv/library",
            "git://127.0.0.1:9418/library",
            "http://localhost/library",
        ] {
            assert!(origin(address).is_local(), "{address}");
        }
        assert!(!origin("git@git.example:library").is_local());
    }
}
