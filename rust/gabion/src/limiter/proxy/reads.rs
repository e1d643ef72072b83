//! Reads each attribute of a proxy's request when it is first needed.

use std::borrow::Cow;
use std::cell::OnceCell;

use crate::pipeline::internal::OnDemand;
use crate::pipeline::Entry;

pub(super) type Kept<'v> = OnceCell<Option<Cow<'v, [u8]>>>;

pub(super) struct Reads<'r, 'v, F> {
    names: &'r [String],
    /// One for each name.
    kept: &'r [Kept<'v>],
    read: &'r F,
    entries: OnceCell<Vec<Entry<'r>>>,
}

impl<'r, 'v, F: Fn(&str) -> Option<Cow<'v, [u8]>>> Reads<'r, 'v, F> {
    pub(super) fn new(names: &'r [String], kept: &'r [Kept<'v>], read: &'r F) -> Self {
        Reads {
            names,
            kept,
            read,
            entries: OnceCell::new(),
        }
    }

    /// The attribute with this index, unless its value is missing or empty.
    #[inline]
    pub(super) fn entry(&self, at: usize) -> Option<Entry<'r>> {
        let name = &self.names[at];
        let value = self.kept[at].get_or_init(|| (self.read)(name)).as_deref()?;
        (!value.is_empty()).then_some((name.as_bytes(), value))
    }

    /// Any attribute, whether or not the domain's rules name it.
    pub(super) fn any(&self, name: &str) -> Option<Cow<'r, [u8]>> {
        match self.names.iter().position(|own| own == name) {
            Some(at) => self.entry(at).map(|(_, value)| value.into()),
            None => (self.read)(name),
        }
    }
}

impl<'v, F: Fn(&str) -> Option<Cow<'v, [u8]>>> OnDemand for Reads<'_, 'v, F> {
    fn value(&self, name: &[u8]) -> Option<&[u8]> {
        let at = self.names.iter().position(|own| own.as_bytes() == name)?;
        self.entry(at).map(|(_, value)| value)
    }

    fn entries(&self) -> &[Entry<'_>] {
        let all = (0..self.names.len()).filter_map(|at| self.entry(at));
        self.entries.get_or_init(|| all.collect())
    }
}
