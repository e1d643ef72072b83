//! Detects nginx builds that share a version and module signature but differ in structure layout.
//!
//! nginx's own check accepts a module built for any of these *flavours*, and a module built for the
//! wrong flavour would read fields at the wrong offsets.

/// A family of nginx builds with the same structure layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flavour {
    /// Upstream nginx, or a distribution's build with the same structures.
    Vanilla,
    /// Debian's, which patches a structure in 1.22.1.
    Debian,
    /// OpenResty, which patches several.
    OpenResty,
}

impl Flavour {
    /// Its name in artefact file names.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Flavour::Vanilla => "nginx",
            Flavour::Debian => "debian12",
            Flavour::OpenResty => "openresty",
        }
    }
}

/// A configure argument that only Debian and its derivatives use.
const DEBIAN_ARGUMENT: &str = "--http-client-body-temp-path=/var/lib/nginx/body";
const CONFIGURED: &[u8] = b"configure arguments:";
/// Versions in which Debian's structures differ from upstream's.
const PATCHED_BY_DEBIAN: [&str; 1] = ["1.22.1"];

/// Detects the flavour from the build name (`nginx/1.22.1`, `openresty/1.27.1.2`) and the configure
/// arguments.
pub(crate) fn of(build: &str, configured: &str) -> Flavour {
    if build.starts_with("openresty") {
        return Flavour::OpenResty;
    }
    // `nginx/1.22.1 (Ubuntu)` gives `1.22.1`.
    let version = build.rsplit('/').next().unwrap_or_default();
    let version = version.split(' ').next().unwrap_or_default();
    if PATCHED_BY_DEBIAN.contains(&version) && configured.contains(DEBIAN_ARGUMENT) {
        Flavour::Debian
    } else {
        Flavour::Vanilla
    }
}

/// The configure arguments that an nginx binary carries for `nginx -V`.
pub(crate) fn configured(binary: &[u8]) -> Option<String> {
    let at = binary
        .windows(CONFIGURED.len())
        .position(|window| window == CONFIGURED)?;
    let rest = &binary[at + CONFIGURED.len()..];
    let end = rest.iter().position(|b| *b == 0).unwrap_or(rest.len());
    Some(String::from_utf8_lossy(&rest[..end]).into_owned())
}

/// The error message for a module loaded into a different flavour; `None` if they match.
pub(crate) fn mismatch(built: Flavour, built_for: &str, running: Flavour) -> Option<String> {
    if built == running {
        return None;
    }
    Some(format!(
        "this module was built for {built_for} ({}), and this server is a build whose \
             structures differ ({}); take the artefact named {}, or build it from this server's \
             headers (docs/install.md)",
        built.word(),
        running.word(),
        running.word()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_of_one_version_are_told_apart() {
        let debian = format!(" --prefix=/usr/share/nginx {DEBIAN_ARGUMENT} --with-compat");
        assert_eq!(of("nginx/1.22.1", &debian), Flavour::Debian);
        assert_eq!(of("nginx/1.22.1", " --with-compat"), Flavour::Vanilla);
        // Debian's later versions have upstream's structures.
        assert_eq!(of("nginx/1.26.3", &debian), Flavour::Vanilla);
        assert_eq!(
            of("openresty/1.27.1.2", " --with-compat"),
            Flavour::OpenResty
        );
        let binary = [
            b"..\0configure arguments:".as_slice(),
            debian.as_bytes(),
            b"\n\0x",
        ]
        .concat();
        assert_eq!(configured(&binary).unwrap().trim_end(), debian);
        assert_eq!(configured(b"nothing"), None);
        assert_eq!(
            mismatch(Flavour::Debian, "nginx/1.22.1", Flavour::Debian),
            None
        );
        let text = mismatch(Flavour::Vanilla, "nginx/1.22.1", Flavour::Debian).unwrap();
        assert!(text.contains("take the artefact named debian12"), "{text}");
    }
}
