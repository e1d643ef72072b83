# Three gabiond that share one limit. gabion.yaml is made from the chart (`deploy/check --update`); what is
# to be other is said in an overlay, as in ../overlays.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: gabion
resources:
  - namespace.yaml
  - gabion.yaml
patches:
  # The policy `gabion` of release 0.5 admits every caller. Replacing it would cut proxies off, and
  # they would fail open, so the operator deletes it after labelling their namespaces.
  - target: {kind: NetworkPolicy, name: gabion}
    options: {allowNameChange: true}
    patch: |
      - {op: replace, path: /metadata/name, value: gabion-members}
