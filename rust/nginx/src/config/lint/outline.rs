//! Reads nginx's configuration a second time, since nginx shows a module only its own directives.
//!
//! nginx has accepted the text already, so what cannot be read is left out without an error. The
//! outline keeps only what a lint may need, since lists of addresses and maps can be huge.

use std::collections::BTreeSet;
use std::iter::Peekable;

use gabion_rule::Place;

use crate::config::cost::is_among;
use crate::request::truth::is_true;

/// Bounds recursion, in case files were changed to include each other after nginx read them.
const DEPTH_MAX: usize = 64;

/// A directive is kept if one of its words contains one of these: it then reads a variable, sets a
/// limit, changes where a request goes, or checks a password.
const MARKS: [&str; 9] = [
    "$",
    "limit_",
    "gabion",
    "return",
    "rewrite",
    "break",
    "internal",
    "auth_basic",
    "auth_request",
];

/// Directives with these names are kept too. Together with content handlers such as `proxy_pass`,
/// they say where a request goes.
const NAMES: [&str; 7] = [
    "error_page",
    "index",
    "listen",
    "location",
    "server",
    "set_real_ip_from",
    "try_files",
];

/// The directives that are known to give a block no content. Any other directive is assumed to, so
/// that a lint does not take a block with an unknown module for empty. A name that ends in `_` is a
/// prefix.
const WITHOUT_CONTENT: [&str; 19] = [
    "access_log",
    "add_header",
    "allow",
    "auth_basic",
    "auth_basic_",
    "client_",
    "deny",
    "error_log",
    "gabion",
    "gabion_",
    "http2",
    "keepalive_",
    "listen",
    "real_ip_",
    "satisfy",
    "server_name",
    "server_tokens",
    "set_real_ip_from",
    "ssl_",
];

/// A map can be huge, so each of its files keeps only this many different constants, besides the
/// default and those that are false.
///
/// A constant is *false* if a condition reads it so: empty, `0`, `false`, `off` or `no`. Those are
/// always kept, since a lint warns about a condition that can never be false.
const CONSTANTS_MAX: usize = 64;

/// What the statements of a block are.
#[derive(Clone, Copy, PartialEq)]
enum Content {
    /// Ordinary directives, which may have blocks of their own.
    Directives,
    /// The entries of a `map`, `geo` or `split_clients`.
    Entries,
}

/// A directive, with its block if it has one.
pub(crate) struct Directive {
    /// The directive's name, and then its arguments. It is never empty.
    pub(crate) words: Vec<String>,
    /// The file, and the line of the directive's `;` or `{`.
    pub(crate) place: Place,
    /// The statements of its block that were kept.
    pub(crate) block: Vec<Directive>,
    /// A summary of its whole block, including the statements that were not kept.
    pub(crate) serves: Serves,
}

impl Directive {
    pub(super) fn is(&self, name: &str) -> bool {
        self.words[0] == name
    }

    /// The directives of this name directly inside its block.
    pub(super) fn children(&self, name: &str) -> impl Iterator<Item = &Directive> {
        self.block.iter().filter(move |child| child.is(name))
    }

    /// Whether its block has this directive without arguments.
    pub(super) fn has_flag(&self, name: &str) -> bool {
        self.block.iter().any(|child| child.words == [name])
    }

    /// The values in the block of a `map`, `geo` or `split_clients`, with their entries.
    pub(super) fn values(&self) -> impl Iterator<Item = (&Directive, &str)> {
        let entries = self.block.iter();
        entries.filter_map(|entry| Some((entry, &**entry.words.get(1)?)))
    }
}

/// What a block may serve, besides the module's own pages and its locations. From this, a lint
/// finds a server that serves nothing but the admin API or the status.
#[derive(Clone, Copy, Default)]
pub(crate) struct Serves {
    /// It has `root` or `alias`.
    pub(crate) files: bool,
    /// It has a directive that may give it any other content.
    pub(crate) other: bool,
}

impl Serves {
    fn note(&mut self, directive: &Directive) {
        match directive.words.first().map_or("", String::as_str) {
            "root" | "alias" => self.files = true,
            // A nested location has its own summary, but `limit_except` is part of this block.
            "location" => {}
            "limit_except" => self.other |= directive.serves.other,
            name => self.other |= !is_among(name, &WITHOUT_CONTENT),
        }
    }
}

/// A block that is being read.
#[derive(Default)]
struct Block {
    directives: Vec<Directive>,
    serves: Serves,
}

/// Gives the name and content of each file that matches the argument of an `include`.
pub(crate) type Files<'f> = &'f dyn Fn(&str) -> Vec<(String, Vec<u8>)>;

/// The directives that concern rate limits, redirects or variables, and the blocks around them.
pub(crate) fn read(main: &str, files: Files<'_>) -> Vec<Directive> {
    let mut all = Block::default();
    include(main, Content::Directives, files, 0, &mut all);
    all.directives
}

/// Adds the statements of every file that matches `pattern` to `all`.
fn include(pattern: &str, content: Content, files: Files<'_>, depth: usize, all: &mut Block) {
    for (name, text) in files(pattern) {
        let bytes = text.into_iter().peekable();
        Scanner { bytes, line: 1 }.read_block(&name, content, files, depth, all);
    }
}

/// Whether a lint may need this statement. `constants` has the values of the map entries that this
/// file has kept.
fn is_kept(directive: &Directive, content: Content, constants: &mut BTreeSet<String>) -> bool {
    let words = &directive.words;
    match (content, &words[..]) {
        (_, []) => false,
        (Content::Entries, [key, value]) => {
            // The default and values with variables are always kept. Of the entries with one
            // constant, the first stands for all.
            if key == "default" || value.contains('$') {
                return true;
            }
            if constants.len() >= CONSTANTS_MAX && is_true(value.as_bytes()) {
                return false;
            }
            constants.insert(value.clone())
        }
        // `volatile` matters because it changes when nginx evaluates the map.
        (Content::Entries, _) => *words == ["volatile"],
        (Content::Directives, _) => {
            !directive.block.is_empty()
                || NAMES.contains(&&*words[0])
                || is_handler(&words[0])
                || words.iter().any(|word| is_marked(word))
        }
    }
}

/// Whether a directive gives its location other content than files.
pub(super) fn is_handler(name: &str) -> bool {
    name.ends_with("_pass")
        || is_among(
            name,
            &["content_by_", "empty_gif", "js_content", "stub_status"],
        )
}

fn is_marked(word: &str) -> bool {
    MARKS.iter().any(|mark| word.contains(mark))
}

/// Splits one file into words and statements.
struct Scanner {
    bytes: Peekable<std::vec::IntoIter<u8>>,
    line: u32,
}

impl Scanner {
    /// Adds the statements up to the end of the block or file to `all`.
    fn read_block(
        &mut self,
        file: &str,
        content: Content,
        files: Files<'_>,
        depth: usize,
        all: &mut Block,
    ) {
        let mut constants = BTreeSet::new();
        // A `}` or the end of the file ends the loop.
        while let Some((words, end @ (b';' | b'{'))) = self.statement() {
            if depth >= DEPTH_MAX {
                return;
            }
            let line = self.line;
            let mut inner = Block::default();
            match (&words[..], end) {
                // The files that a `geo` includes are not read. They can be huge, and hold only
                // constants.
                ([name, ..], b'{') if name == "geo" => {
                    self.read_block(file, Content::Entries, &|_| vec![], depth + 1, &mut inner);
                }
                ([name, ..], b'{') if name == "map" || name == "split_clients" => {
                    self.read_block(file, Content::Entries, files, depth + 1, &mut inner);
                }
                (_, b'{') => {
                    self.read_block(file, Content::Directives, files, depth + 1, &mut inner);
                }
                ([name, path], _) if name == "include" => {
                    include(path, content, files, depth + 1, all);
                    continue;
                }
                _ => {}
            }
            let directive = Directive {
                words,
                place: Place::new(file, line, 0),
                block: inner.directives,
                serves: inner.serves,
            };
            all.serves.note(&directive);
            if is_kept(&directive, content, &mut constants) {
                all.directives.push(directive);
            }
        }
    }

    fn next(&mut self) -> Option<u8> {
        let byte = self.bytes.next()?;
        self.line += u32::from(byte == b'\n');
        Some(byte)
    }

    /// The words up to the next `;`, `{` or `}`, and that byte.
    fn statement(&mut self) -> Option<(Vec<String>, u8)> {
        let mut words = Vec::new();
        loop {
            match self.next()? {
                end @ (b';' | b'{' | b'}') => return Some((words, end)),
                b'#' => while self.next()? != b'\n' {},
                byte if byte.is_ascii_whitespace() => {}
                first => words.push(String::from_utf8_lossy(&self.word(first)?).into_owned()),
            }
        }
    }

    /// Reads the word that starts with `first`, without its quotes. The brace of `${name}` opens no
    /// block.
    ///
    /// A backslash keeps the next byte from ending the word, and itself stays in the word.
    fn word(&mut self, first: u8) -> Option<Vec<u8>> {
        let (quote, mut word) = match first {
            b'"' | b'\'' => (Some(first), Vec::new()),
            _ => (None, vec![first]),
        };
        let mut is_escaped = first == b'\\';
        loop {
            let byte = *self.bytes.peek()?;
            let opens_block = byte == b'{' && word.last() != Some(&b'$');
            let ends = byte.is_ascii_whitespace() || byte == b';' || opens_block;
            if !is_escaped && quote.is_none() && ends {
                return Some(word);
            }
            self.next();
            if !is_escaped && quote == Some(byte) {
                return Some(word);
            }
            is_escaped = byte == b'\\' && !is_escaped;
            word.push(byte);
        }
    }
}
