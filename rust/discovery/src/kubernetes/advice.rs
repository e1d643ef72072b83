//! Builds the minimal Role and RoleBinding that are suggested after a 403 from the API server.
//!
//! Discovery must be allowed to list and watch EndpointSlices. The error message includes this
//! YAML, so that an operator can fix the permission by passing it to `kubectl apply`.

use super::names::is_label;

/// YAML that lets the user named in the server's `message` watch EndpointSlices in `namespace`. If
/// no user is named, it is for the default service account.
pub(super) fn role(namespace: &str, message: &str) -> String {
    // The server writes, for example: User "system:serviceaccount:edge:gabion" cannot list ...
    let user = message
        .split_once("User \"")
        .and_then(|(_, rest)| rest.split_once('"'))
        .map(|(user, _)| user);
    // A service account's names go into the YAML unquoted, so they must be valid Kubernetes names.
    let account = user.and_then(|user| {
        let (space, name) = user
            .strip_prefix("system:serviceaccount:")?
            .split_once(':')?;
        let plain = name.split('.').all(is_label);
        (is_label(space) && plain).then_some((space, name))
    });
    let subject = match (account, user) {
        (None, Some(user)) => format!(
            "- kind: User\n  apiGroup: rbac.authorization.k8s.io\n  name: {}",
            // A JSON string is also a valid YAML string.
            serde_json::Value::from(user)
        ),
        (account, _) => {
            let (space, name) = account.unwrap_or((namespace, "default"));
            format!("- kind: ServiceAccount\n  name: {name}\n  namespace: {space}")
        }
    };
    format!(
        "apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: gabion-discovery
  namespace: {namespace}
rules:
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: gabion-discovery
  namespace: {namespace}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: gabion-discovery
subjects:
{subject}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_account_is_taken_from_the_refusal() {
        let message = "endpointslices.discovery.k8s.io is forbidden: User \
                    \"system:serviceaccount:prod:edge\" cannot list resource \"endpointslices\"";
        let role = role("shop", message);
        let subject = "subjects:\n- kind: ServiceAccount\n  name: edge\n  namespace: prod";
        assert!(role.ends_with(subject), "{role}");
        assert_eq!(role.matches("  namespace: shop\n").count(), 2, "{role}");
        assert_eq!(role.matches("verbs: [get, list, watch]").count(), 1);
    }

    #[test]
    fn user_names_and_invalid_accounts_are_quoted() {
        let people = role("shop", "User \"alice: b\" cannot");
        assert!(people.ends_with("  name: \"alice: b\""), "{people}");
        let odd = role("shop", "User \"system:serviceaccount:a:b c\nd\" cannot");
        assert!(
            odd.ends_with("  name: \"system:serviceaccount:a:b c\\nd\""),
            "{odd}"
        );
        let unnamed = role("shop", "no");
        assert!(
            unnamed.ends_with("name: default\n  namespace: shop"),
            "{unnamed}"
        );
    }
}
