//! Runs [`crate::config::lint`] on the files of the configuration that nginx is loading.
// defines: pol-25

use std::ffi::{CStr, CString};
use std::fs;

use super::log;
use super::parser::Conf;
use crate::config::error::ConfError;
use crate::config::lint::dry_run::misplaced_dry_runs;
use crate::config::lint::idle::limits_around_endpoints;
use crate::config::lint::locations::Pattern;
use crate::config::lint::mistakes::misread_templates;
use crate::config::lint::outline::{self, Directive};

/// The files that an `include` names, as nginx finds them.
fn expand(pattern: String) -> Vec<String> {
    if !pattern.contains(['*', '?', '[']) {
        return vec![pattern];
    }
    let Ok(text) = CString::new(&*pattern) else {
        return vec![pattern];
    };
    // SAFETY: `glob` fills the zeroed structure with `gl_pathc` strings, which are copied before
    // they are freed.
    unsafe {
        let mut found: libc::glob_t = std::mem::zeroed();
        if libc::glob(text.as_ptr(), 0, None, &mut found) != 0 {
            return Vec::new();
        }
        let paths = (0..found.gl_pathc).map(|at| CStr::from_ptr(*found.gl_pathv.add(at)));
        let paths = paths.map(|path| path.to_string_lossy().into_owned());
        let paths = paths.collect();
        libc::globfree(&mut found);
        paths
    }
}

/// A regular expression that `regcomp` has compiled. It is boxed, since POSIX does not promise that
/// it can move.
struct Regex(Box<libc::regex_t>);

impl Regex {
    fn matches(&self, path: &str) -> bool {
        let Ok(path) = CString::new(path) else {
            return false;
        };
        // SAFETY: the expression is compiled, the path ends in NUL, and no match is asked for.
        unsafe { libc::regexec(&*self.0, path.as_ptr(), 0, std::ptr::null_mut(), 0) == 0 }
    }
}

impl Drop for Regex {
    fn drop(&mut self) {
        // SAFETY: the expression is compiled, and is not used again.
        unsafe { libc::regfree(&mut *self.0) }
    }
}

/// Compiles the pattern of a location. This uses libc, since not every nginx has PCRE. libc reads
/// the usual patterns alike once `(?:` and `\d` are rewritten. It refuses the others, such as a
/// lookahead, which gives `None`.
pub(super) fn compile(pattern: &str, ignores_case: bool) -> Option<Pattern> {
    let pattern = CString::new(pattern.replace("(?:", "(").replace("\\d", "[0-9]")).ok()?;
    let case = if ignores_case { libc::REG_ICASE } else { 0 };
    let flags = libc::REG_EXTENDED | libc::REG_NOSUB | case;
    // SAFETY: the pattern ends in NUL, and `regcomp` fills the zeroed structure.
    let regex = unsafe {
        let mut regex = Box::new(std::mem::zeroed());
        if libc::regcomp(&mut *regex, pattern.as_ptr(), flags) != 0 {
            return None;
        }
        Regex(regex)
    };
    Some(Box::new(move |path| regex.matches(path)))
}

/// Reads the configuration again, and reports the mistakes that its text alone shows. The error is
/// the first mistake that is proven.
pub(super) fn outline(cf: &Conf<'_>) -> Result<Vec<Directive>, ConfError> {
    let outline = read(cf);
    let mut warnings = misread_templates(&outline)?;
    warnings.extend(misplaced_dry_runs(&outline));
    warnings.extend(limits_around_endpoints(&outline));
    for warning in warnings {
        log::say(log::WARN, &warning, "config_warning");
    }
    Ok(outline)
}

/// Parses the main file and everything that it includes.
fn read(cf: &Conf<'_>) -> Vec<Directive> {
    outline::read(&cf.main_file(), &|pattern| {
        expand(cf.path(pattern))
            .into_iter()
            .filter_map(read_file)
            .collect()
    })
}

/// The path and content of a regular file. A pipe cannot be read twice.
fn read_file(path: String) -> Option<(String, Vec<u8>)> {
    if !fs::metadata(&path).ok()?.is_file() {
        return None;
    }
    let text = fs::read(&path).ok()?;
    Some((path, text))
}
