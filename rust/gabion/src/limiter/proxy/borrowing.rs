//! Lets a policy join a member that has some of its declarations in another form.

use gabion_rule::attributes::Attributes;
use gabion_rule::policy::Policy;

/// Gives `policy` the flags and derived attributes of `lender` in place of its own of those names.
pub(super) fn borrow(policy: &mut Policy, lender: &Policy) -> Result<(), String> {
    for flag in &mut policy.flags {
        if let Some(lent) = lender.flags.iter().find(|own| own.name == flag.name) {
            flag.clone_from(lent);
        }
    }
    // All of the lender's, since a borrowed attribute may be derived from another.
    let own = policy.attributes.iter();
    let own = own.filter(|own| !lender.attributes.is_derived(&own.name));
    let all = lender.attributes.iter().chain(own).cloned().collect();
    let mut attributes = Attributes::new(all).map_err(|errors| {
        Vec::from_iter(errors.iter().map(|(_, error)| error.to_string())).join("; ")
    })?;
    attributes.add_extensions(&policy.attributes);
    policy.attributes = attributes;
    Ok(())
}
