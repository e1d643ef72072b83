# Stand-ins for kinds of the Gateway API and of Envoy Gateway: README.md.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: gateways.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: unapproved}
spec:
  group: gateway.networking.k8s.io
  scope: Namespaced
  names: {kind: Gateway, plural: gateways, singular: gateway}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [gatewayClassName, listeners]
              properties:
                gatewayClassName: {type: string}
                listeners:
                  type: array
                  items:
                    type: object
                    required: [name, port, protocol]
                    properties:
                      name: {type: string}
                      port: {type: integer, minimum: 1, maximum: 65535}
                      protocol: {type: string}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: httproutes.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: unapproved}
spec:
  group: gateway.networking.k8s.io
  scope: Namespaced
  names: {kind: HTTPRoute, plural: httproutes, singular: httproute}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              properties:
                parentRefs:
                  type: array
                  items:
                    type: object
                    required: [name]
                    properties:
                      name: {type: string}
                rules:
                  type: array
                  items:
                    type: object
                    properties:
                      matches:
                        type: array
                        items:
                          type: object
                          properties:
                            path:
                              type: object
                              properties:
                                type: {type: string, enum: [Exact, PathPrefix, RegularExpression]}
                                value: {type: string}
                      backendRefs:
                        type: array
                        items:
                          type: object
                          required: [name]
                          properties:
                            name: {type: string}
                            port: {type: integer}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: envoypatchpolicies.gateway.envoyproxy.io
spec:
  group: gateway.envoyproxy.io
  scope: Namespaced
  names: {kind: EnvoyPatchPolicy, plural: envoypatchpolicies, singular: envoypatchpolicy}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [type, targetRef]
              properties:
                type: {type: string, enum: [JSONPatch]}
                targetRef:
                  type: object
                  required: [group, kind, name]
                  properties:
                    group: {type: string}
                    kind: {type: string}
                    name: {type: string}
                jsonPatches:
                  type: array
                  items:
                    type: object
                    required: [type, name, operation]
                    properties:
                      type:
                        type: string
                        enum:
                          - type.googleapis.com/envoy.config.listener.v3.Listener
                          - type.googleapis.com/envoy.config.route.v3.RouteConfiguration
                          - type.googleapis.com/envoy.config.cluster.v3.Cluster
                      name: {type: string}
                      operation:
                        type: object
                        required: [op]
                        properties:
                          op: {type: string, enum: [add, remove, replace, move, copy, test]}
                          jsonPath: {type: string}
                          path: {type: string}
                          value: {x-kubernetes-preserve-unknown-fields: true}
