//! `gabion_flag` and `gabion_bind`, which give the rules of a policy their flags and attributes.

use gabion_rule::limits::MAX_FLAGS;
use gabion_rule::policy::FlagSpec;
use gabion_rule::{Place, Share};

use super::{Bind, Settings};
use crate::config::error::ConfError;
use crate::limits::BINDS_MAX;

const FLAG_USAGE: &str = "write gabion_flag NAME default=on, default=off or default=25%, and \
                          by=KEY for a share of that attribute's values";

fn parse_flag(args: &[&str], place: Place) -> Result<FlagSpec, String> {
    let (name, words) = args.split_first().ok_or(FLAG_USAGE)?;
    let mut default = None;
    let mut by = None;
    for word in words {
        match word.split_once('=') {
            Some(("default", text)) if default.is_none() => {
                default = Some(text.parse::<Share>().map_err(|error| error.to_string())?);
            }
            Some(("by", key)) if by.is_none() && !key.is_empty() => by = Some(key.to_owned()),
            _ => return Err(FLAG_USAGE.into()),
        }
    }
    if name.contains('=') || name.is_empty() {
        return Err(FLAG_USAGE.into());
    }
    Ok(FlagSpec {
        name: (*name).to_owned(),
        default: default.unwrap_or(Share::ON),
        by,
        place: Some(place),
    })
}

impl Settings {
    pub(super) fn flag(&mut self, args: &[&str], place: Place) -> Result<(), ConfError> {
        parse_flag(args, place)
            .and_then(|flag| self.declare(flag))
            .map_err(|why| ConfError::new("gabion_flag", args.join(" "), why))
    }

    /// Adds a flag from a directive or from the rules file. The two share one set of names.
    pub(super) fn declare(&mut self, flag: FlagSpec) -> Result<(), String> {
        let name = &flag.name;
        if self.flags.iter().any(|other| other.name == *name) {
            return Err(format!(
                "the flag \"{name}\" is declared already; keep one of the two"
            ));
        }
        if self.flags.len() >= MAX_FLAGS {
            return Err(format!("more than {MAX_FLAGS} flags"));
        }
        self.flags.push(flag);
        Ok(())
    }

    pub(super) fn bind_key(&mut self, args: &[&str], place: Place) -> Result<(), ConfError> {
        self.add_bind(args, place)
            .map_err(|why| ConfError::new("gabion_bind", args.join(" "), why))
    }

    fn add_bind(&mut self, args: &[&str], place: Place) -> Result<(), String> {
        let [key, template] = args else {
            return Err(
                "write gabion_bind KEY $variable, or a text with variables in quotes".into(),
            );
        };
        if key.is_empty() || key.contains('$') {
            return Err("the attribute's name comes first: gabion_bind KEY $variable".into());
        }
        if self.binds.iter().any(|bind| bind.key == *key) {
            return Err(format!("\"{key}\" is bound already; keep one of the two"));
        }
        if self.binds.len() >= BINDS_MAX {
            return Err(format!("more than {BINDS_MAX} attributes"));
        }
        self.binds.push(Bind {
            key: (*key).to_owned(),
            template: (*template).to_owned(),
            place,
        });
        Ok(())
    }
}
