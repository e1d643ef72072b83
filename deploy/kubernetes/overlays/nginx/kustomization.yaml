# gabiond, and nginx with the module: one limit on both adapters.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: gabion
resources:
  - ../../base
  - ../../nginx
