//! Lets a policy join a member that has some of its declarations in another form.

use gabion_rule::attributes::Attributes;
use gabion_rule::policy::Policy;

use crate::config::is_same_flag;

/// Gives `policy` the flags and derived attributes of `lenders`, which must agree with each other.
/// Returns the names of those that it had in another form.
pub(super) fn borrow<'p>(
    policy: &mut Policy,
    lenders: impl Iterator<Item = &'p Policy>,
) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    let mut attributes = Vec::from_iter(policy.attributes.iter().cloned());
    for lender in lenders {
        for flag in &lender.flags {
            let own = policy.flags.iter_mut().find(|own| own.name == flag.name);
            if let Some(own) = own.filter(|own| !is_same_flag(own, flag)) {
                names.push(flag.name.clone());
                own.clone_from(flag);
            }
        }
        for attribute in lender.attributes.iter() {
            match attributes.iter_mut().find(|own| own.name == attribute.name) {
                Some(own) if own.derivation == attribute.derivation => {}
                Some(own) => {
                    names.push(attribute.name.clone());
                    own.clone_from(attribute);
                }
                // A borrowed attribute may be derived from it.
                None => attributes.push(attribute.clone()),
            }
        }
    }
    let mut attributes = Attributes::new(attributes).map_err(|errors| {
        Vec::from_iter(errors.iter().map(|(_, error)| error.to_string())).join("; ")
    })?;
    attributes.add_extensions(&policy.attributes);
    policy.attributes = attributes;
    Ok(names)
}
