# nginx as in deploy/kubernetes, with the image that k8s-tests/kind/run has loaded.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../deploy/kubernetes/nginx
  - app.yaml
images:
  - name: localhost/gabion/nginx
    newTag: kind
patches:
  # The scenarios look at members from their nodes.
  - target: {kind: NetworkPolicy, name: nginx}
    patch: |-
      - op: replace
        path: /spec/ingress/2/from
        value: [{ipBlock: {cidr: 0.0.0.0/0}}]
