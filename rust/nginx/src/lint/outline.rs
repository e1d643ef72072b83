//! Reads nginx's configuration a second time, since nginx shows a module only its own directives.
//!
//! nginx has accepted the text already, so this reports no errors. What it cannot read is left out.

use std::collections::BTreeSet;
use std::iter::Peekable;

use gabion::rule::Place;

use crate::truth::is_true;

/// Bounds recursion, in case files were changed to include each other after nginx read them.
const DEPTH_MAX: usize = 64;

/// A directive is kept if one of its words contains one of these.
const MARKS: [&str; 9] = [
    "$",
    "limit_",
    "gabion",
    "return",
    "rewrite",
    "break",
    "internal",
    "auth_basic",
    "satisfy",
];

/// A map can be huge, so each of its files keeps only this many different constants, besides the
/// default and those that are false.
const CONSTANTS_MAX: usize = 64;

/// What the statements of a block are.
#[derive(Clone, Copy, PartialEq)]
enum Content {
    Directives,
    /// The entries of a `map`, `geo` or `split_clients`.
    Entries,
}

/// A directive, with its block if it has one.
pub(crate) struct Directive {
    /// At least the name.
    pub(crate) words: Vec<String>,
    pub(crate) place: Place,
    pub(crate) block: Vec<Directive>,
}

/// Gives the name and content of each file that matches the argument of an `include`.
pub(crate) type Files<'f> = &'f dyn Fn(&str) -> Vec<(String, Vec<u8>)>;

/// The directives that concern rate limits, rewrites or variables, and the blocks around them.
pub(crate) fn read(main: &str, files: Files<'_>) -> Vec<Directive> {
    include(main, Content::Directives, files, 0)
}

fn include(pattern: &str, content: Content, files: Files<'_>, depth: usize) -> Vec<Directive> {
    let mut all = Vec::new();
    for (name, text) in files(pattern) {
        let bytes = text.into_iter().peekable();
        all.extend(Scanner { bytes, line: 1 }.block(&name, content, files, depth));
    }
    all
}

fn is_marked(word: &str) -> bool {
    MARKS.iter().any(|mark| word.contains(mark))
}

struct Scanner {
    bytes: Peekable<std::vec::IntoIter<u8>>,
    line: u32,
}

impl Scanner {
    fn block(
        &mut self,
        file: &str,
        content: Content,
        files: Files<'_>,
        depth: usize,
    ) -> Vec<Directive> {
        let mut all = Vec::new();
        let mut constants = BTreeSet::new();
        while let Some((words, end @ (b';' | b'{'))) =
            self.statement().filter(|_| depth < DEPTH_MAX)
        {
            let (line, mut block) = (self.line, Vec::new());
            match (&words[..], end) {
                // Its files can be huge, and hold only constants.
                ([name, ..], b'{') if name == "geo" => {
                    block = self.block(file, Content::Entries, &|_| vec![], depth + 1);
                }
                ([name, ..], b'{') if name == "map" || name == "split_clients" => {
                    block = self.block(file, Content::Entries, files, depth + 1);
                }
                (_, b'{') => block = self.block(file, Content::Directives, files, depth + 1),
                ([name, path], _) if name == "include" => {
                    all.extend(include(path, content, files, depth + 1));
                    continue;
                }
                _ => {}
            }
            let is_kept = match (content, &words[..]) {
                (_, []) => false,
                (Content::Entries, [key, value]) => {
                    let has_room = constants.len() < CONSTANTS_MAX || !is_true(value.as_bytes());
                    key == "default"
                        || value.contains('$')
                        || has_room && constants.insert(value.clone())
                }
                (Content::Entries, _) => false,
                (Content::Directives, _) => {
                    // A list of denied addresses can be huge.
                    !block.is_empty()
                        || words == ["deny", "all"]
                        || words.iter().any(|word| is_marked(word))
                }
            };
            if is_kept {
                let place = Place::new(file, line, 0);
                all.push(Directive {
                    words,
                    place,
                    block,
                });
            }
        }
        all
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

    fn word(&mut self, first: u8) -> Option<Vec<u8>> {
        let quote = Some(first).filter(|byte| b"\"'".contains(byte));
        let mut word = Vec::from_iter(quote.is_none().then_some(first));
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
