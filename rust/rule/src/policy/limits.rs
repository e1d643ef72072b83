//! Builds the rules of the section `limits`, and reports their errors where they were written.

use super::cursor::Cursor;
use super::flags::FlagSpec;
use super::yaml::{Node, Pos};
use crate::attributes::Attributes;
use crate::config::RuleConfig;
use crate::duration::shorten;
use crate::error::{Notice, NoticeKind, RuleError};
use crate::price::{self, Price};
use crate::rule::Rule;
use crate::{amounts, queue, shared_ban};

/// Builds the rule that was read from `at`. Returns `None` after reporting its errors.
pub(super) fn build_rule(
    mut config: RuleConfig,
    at: &Cursor<'_, '_>,
    flags: &[FlagSpec],
    attributes: &Attributes,
) -> Option<(Rule, Vec<Notice>)> {
    config.place = Some(at.place());
    let (rule, mut notices) = match config.build(flags) {
        Ok(built) => built,
        Err(errors) => {
            for error in &errors {
                report(at, error);
            }
            return None;
        }
    };
    if let Err(error) = check_in_policy(&rule, &config, attributes) {
        report(at, &error);
        return None;
    }
    // Point each warning at the value that it is about, instead of the start of the rule.
    for notice in &mut notices {
        if let NoticeKind::PlainText { value, .. } = &notice.kind
            && let Some(pos) = position_of(at.node, value)
        {
            notice.place = Some(at.problems.place(pos));
        }
    }
    if rule.ban_seconds.is_some() && shared_ban::has_shared_counter(&rule) {
        notices.push(shared_ban::notice(&rule));
    }
    Some((rule, notices))
}

/// The checks that hold only in a policy file, whose rules read attributes instead of nginx's
/// variables.
fn check_in_policy(
    rule: &Rule,
    config: &RuleConfig,
    attributes: &Attributes,
) -> Result<(), RuleError> {
    // The error points at the key that was used: `queue_fair_by`, or `fair_by` inside `queue`.
    let setting = if config.queue_fair_by.is_some() {
        "queue_fair_by"
    } else {
        "queue"
    };
    queue::check_fair_by(rule, setting)?;
    // No request could be admitted if a fixed price on arrival exceeded every limit of the rule.
    if let Some((kind, Price::Fixed(hits))) = Price::on_arrival(rule)
        && let Some(why) = amounts::warning(rule, kind.key(), *hits)
    {
        return Err(RuleError::OutOfRange {
            setting: kind.key(),
            text: hits.to_string(),
            why,
        });
    }
    price::check_weights(rule, attributes)
}

/// Reports a rule's error at the most precise position: the text that it quotes, or else its
/// setting, or else the rule.
fn report(rule: &Cursor<'_, '_>, error: &RuleError) {
    let setting = rule.follow(error.setting());
    let quoted = match error {
        RuleError::NeverSeen { key: text, .. } | RuleError::Malformed { text, .. } => {
            position_of(setting.node, text)
        }
        _ => None,
    };
    setting.report_at(quoted.unwrap_or(setting.node.pos), error.to_string());
}

/// The position of the first key or scalar that a message quotes as `text`, at or below `node`.
fn position_of(node: &Node, text: &str) -> Option<Pos> {
    if node
        .as_text()
        .is_some_and(|written| is_quoted_as(written, text))
    {
        return Some(node.pos);
    }
    for entry in node.as_map().unwrap_or_default() {
        if is_quoted_as(&entry.key, text) {
            return Some(entry.pos);
        }
        if let Some(pos) = position_of(&entry.value, text) {
            return Some(pos);
        }
    }
    node.as_list()?
        .iter()
        .find_map(|item| position_of(item, text))
}

fn is_quoted_as(written: &str, text: &str) -> bool {
    written == text || shorten(written) == text
}

#[cfg(test)]
mod tests;
