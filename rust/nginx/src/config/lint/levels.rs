//! The servers and locations of an outline, each with the directives that it inherits.

use std::collections::BTreeMap;
use std::rc::Rc;

use gabion_rule::{Mode, Rule, RuleIdx};

use super::endpoints::endpoint;
use super::idle::is_catch_all;
use super::outline::Directive;
use crate::config::catalog::Catalog;

/// The directives that select rules, as opposed to the zones of `limit_req` and `limit_conn`.
pub(super) const SELECTORS: [&str; 2] = ["gabion_limit", "gabion_domain"];

/// The directives of one name in one block, which replace those of the blocks around it.
pub(super) struct Setting<'d> {
    pub(super) directives: Vec<&'d Directive>,
    /// The setting that the block would otherwise have inherited.
    replaced: Option<Rc<Setting<'d>>>,
}

impl<'d> Setting<'d> {
    /// Whether it replaces `other`, directly or not.
    pub(super) fn replaces(&self, other: &Setting<'d>) -> bool {
        let replaced = self.replaced.as_deref();
        replaced.is_some_and(|above| std::ptr::eq(above, other) || above.replaces(other))
    }
}

/// `http`, `stream`, or a server, location, `if` or `limit_except` inside those.
pub(super) struct Level<'d> {
    pub(super) block: &'d Directive,
    pub(super) children: Vec<Level<'d>>,
    /// The settings in force, by directive name. Levels that inherit a setting share its `Rc`, so
    /// equal pointers mean that it was written in the same block.
    settings: BTreeMap<&'d str, Rc<Setting<'d>>>,
}

/// Whether the lints track this directive from a block to the blocks inside it.
fn is_inherited(name: &str) -> bool {
    [
        "gabion",
        "gabion_domain",
        "gabion_after_access",
        "error_page",
        "index",
    ]
    .contains(&name)
        || name.starts_with("gabion_limit")
        || name.starts_with("limit_")
}

impl<'d> Level<'d> {
    /// The level of an `http` or `stream` block.
    pub(super) fn of(block: &'d Directive) -> Self {
        Self::inside(block, BTreeMap::new())
    }

    /// Builds a level and all inside it. `settings` are those that it inherits.
    fn inside(block: &'d Directive, mut settings: BTreeMap<&'d str, Rc<Setting<'d>>>) -> Self {
        let mut written = BTreeMap::<&str, Vec<_>>::new();
        for directive in &block.block {
            let name = &directive.words[0];
            if is_inherited(name) {
                written.entry(name).or_default().push(directive);
            }
        }
        for (name, directives) in written {
            let replaced = settings.remove(name);
            settings.insert(
                name,
                Rc::new(Setting {
                    directives,
                    replaced,
                }),
            );
        }
        let inner = block.block.iter().filter(|directive| {
            matches!(
                &*directive.words[0],
                "server" | "location" | "if" | "limit_except"
            )
        });
        let children = inner
            .map(|directive| Self::inside(directive, settings.clone()))
            .collect();
        Level {
            block,
            children,
            settings,
        }
    }

    /// This level, and all inside it.
    pub(super) fn all(&self) -> Vec<&Self> {
        let below = self.children.iter().flat_map(Self::all);
        std::iter::once(self).chain(below).collect()
    }

    pub(super) fn locations(&self) -> impl Iterator<Item = &Self> {
        self.children
            .iter()
            .filter(|child| child.block.is("location"))
    }

    /// Whether it is a server whose `location /` takes the requests that no other location does. No
    /// request then runs under the server's own level.
    pub(super) fn is_replaced_by_root(&self) -> bool {
        self.block.is("server") && self.locations().any(|child| is_catch_all(child.block))
    }

    pub(super) fn setting(&self, name: &str) -> Option<&Setting<'d>> {
        self.settings.get(name).map(Rc::as_ref)
    }

    /// Whether both levels have the directives of this name from the same block, or lack them.
    pub(super) fn shares(&self, other: &Self, name: &str) -> bool {
        self.settings.get(name).map(Rc::as_ptr) == other.settings.get(name).map(Rc::as_ptr)
    }

    /// The directives of this name that are in force.
    pub(super) fn directives(&self, name: &str) -> &[&'d Directive] {
        self.setting(name)
            .map_or(&[], |setting| &setting.directives)
    }

    /// The arguments of all directives of this name that are in force.
    pub(super) fn arguments(&self, name: &str) -> impl Iterator<Item = &'d str> + '_ + use<'d, '_> {
        let words = self
            .directives(name)
            .iter()
            .flat_map(|directive| &directive.words[1..]);
        words.map(String::as_str)
    }

    /// The first directive of this name in the block itself.
    pub(super) fn written(&self, name: &str) -> Option<&'d Directive> {
        self.block.children(name).next()
    }

    pub(super) fn is_on(&self) -> bool {
        self.arguments("gabion").all(|word| word != "off")
    }

    /// Whether the module is on, and this is no admin or status location, which may inherit none.
    pub(super) fn has_limits(&self) -> bool {
        self.is_on() && endpoint(&self.block.block).is_none()
    }

    /// Whether `gabion_after_access` covers this name.
    pub(super) fn defers(&self, name: &str) -> bool {
        self.arguments("gabion_after_access")
            .any(|word| word == "on" || word == name)
    }
}

/// A rule that a level applies.
#[derive(Clone, Copy)]
pub(super) struct Applied<'c> {
    /// Its index in the catalog, which has all rules of the configuration.
    pub(super) at: RuleIdx,
    pub(super) rule: &'c Rule,
    /// The argument that selects it: its name or its domain.
    pub(super) name: &'c str,
    /// Whether it runs after the access checks.
    pub(super) is_deferred: bool,
}

/// Finds the rules that a level's directives select.
pub(super) struct Rules<'c> {
    pub(super) catalog: &'c Catalog,
    by_name: BTreeMap<&'c str, RuleIdx>,
}

impl<'c> Rules<'c> {
    pub(super) fn new(catalog: &'c Catalog) -> Self {
        let names = catalog.rules.iter().map(|bound| &*bound.rule.name);
        let by_name = names.zip(0..=RuleIdx::MAX).collect();
        Rules { catalog, by_name }
    }

    /// The rules that a level applies through one of the [`SELECTORS`], less those that cannot
    /// deny, such as dry runs.
    pub(super) fn enforced(&self, level: &Level<'_>, selector: &str) -> Vec<Applied<'c>> {
        let is_domain = selector == "gabion_domain";
        let mut all = Vec::new();
        for word in level.arguments(selector) {
            let indices = if is_domain {
                self.catalog.table.request_rules(word.as_bytes())
            } else {
                self.by_name.get(word).map_or(&[][..], std::slice::from_ref)
            };
            for &at in indices {
                let rule = &self.catalog.rules[usize::from(at)].rule;
                if matches!(rule.mode, Mode::Enforce | Mode::DenyAll) {
                    all.push(Applied {
                        at,
                        rule,
                        name: if is_domain { &rule.domain } else { &rule.name },
                        is_deferred: level.defers(word) || level.defers(&rule.domain),
                    });
                }
            }
        }
        all
    }

    /// Whether a rule charges a request when it admits it, and not once it has been served.
    ///
    /// A rule with `charge` waits for the response's status. A rule that `holds` a slot or a
    /// reservation frees or settles it at the end.
    pub(super) fn charges_on_admission(&self, applied: Applied<'_>) -> bool {
        let Applied { at, rule, .. } = applied;
        rule.mode == Mode::Enforce && rule.charge.is_none() && !self.catalog.table.holds(at)
    }
}

/// `rule NAME at FILE:LINE`.
pub(super) fn described(rule: &Rule) -> String {
    match &rule.place {
        Some(place) => format!("rule {} at {place}", rule.name),
        None => format!("rule {}", rule.name),
    }
}
