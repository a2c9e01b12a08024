# Three servers on three Kubernetes nodes. See docs/install/kubernetes.md.
#
# Each server is a StatefulSet of its own, so that a node receives only that server's Secret. The
# second and the third use the first one's definitions through YAML aliases, which need one document.
apiVersion: v1
kind: List
items:
  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: keys-1}
    spec:
      replicas: 1
      serviceName: keys-1
      # A rolling update ignores the disruption budget, and would stop a server while another is down.
      updateStrategy: {type: OnDelete}
      selector: {matchLabels: {app: holdfast, server: keys-1}}
      template:
        metadata: {labels: {app: holdfast, server: keys-1}}
        spec:
          automountServiceAccountToken: false
          # The variables of the Service `holdfast` would share a prefix with the server's settings.
          enableServiceLinks: false
          affinity: &affinity
            podAntiAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector: {matchLabels: {app: holdfast}}
          securityContext: &user
            runAsNonRoot: true
            runAsUser: 17401
            runAsGroup: 17401
            fsGroup: 17401
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers: &containers
            - name: holdfast
              image: holdfast:0.4.0
              env: [{name: HOLDFAST_PORTAL_LISTEN, value: "[::]:7404"}]
              resources: {requests: {cpu: 500m, memory: 512Mi}}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: secret, mountPath: /etc/holdfast, readOnly: true}
                - {name: data, mountPath: /var/lib/holdfast}
              # After a crash, a server verifies its data before it responds. Killing it would
              # restart the verification, so allow one hour.
              startupProbe:
                httpGet: {path: /livez, port: 7403}
                periodSeconds: 2
                failureThreshold: 1800
              # Checks only that the process responds. A restart does not help a server that is
              # sealed or has no quorum.
              livenessProbe:
                httpGet: {path: /livez, port: 7403}
                timeoutSeconds: 10
                failureThreshold: 6
              # Checks that the server can disclose keys, so that evictions wait until it is
              # unsealed. /readyz would accept a sealed server.
              readinessProbe:
                httpGet: {path: /healthz, port: 7404, scheme: HTTPS}
                periodSeconds: 5
                timeoutSeconds: 5
          # The mode is 0440 in octal. The server refuses key files with a wider one.
          volumes: [{name: secret, secret: {secretName: keys-1, defaultMode: 288}}]
      volumeClaimTemplates: &claims
        - metadata: {name: data}
          spec:
            accessModes: [ReadWriteOncePod]
            resources: {requests: {storage: 20Gi}}

  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: keys-2}
    spec:
      replicas: 1
      serviceName: keys-2
      updateStrategy: {type: OnDelete}
      selector: {matchLabels: {app: holdfast, server: keys-2}}
      template:
        metadata: {labels: {app: holdfast, server: keys-2}}
        spec:
          automountServiceAccountToken: false
          enableServiceLinks: false
          affinity: *affinity
          securityContext: *user
          containers: *containers
          volumes: [{name: secret, secret: {secretName: keys-2, defaultMode: 288}}]
      volumeClaimTemplates: *claims

  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: keys-3}
    spec:
      replicas: 1
      serviceName: keys-3
      updateStrategy: {type: OnDelete}
      selector: {matchLabels: {app: holdfast, server: keys-3}}
      template:
        metadata: {labels: {app: holdfast, server: keys-3}}
        spec:
          automountServiceAccountToken: false
          enableServiceLinks: false
          affinity: *affinity
          securityContext: *user
          containers: *containers
          volumes: [{name: secret, secret: {secretName: keys-3, defaultMode: 288}}]
      volumeClaimTemplates: *claims

  # Each server has an IP address that outlives its pods, so cached DNS answers stay correct. The
  # servers must reach each other before they are ready.
  - apiVersion: v1
    kind: Service
    metadata: {name: keys-1}
    spec:
      publishNotReadyAddresses: true
      selector: {app: holdfast, server: keys-1}
      ports: &ports [{name: client, port: 7401}, {name: peer, port: 7402}]
  - apiVersion: v1
    kind: Service
    metadata: {name: keys-2}
    spec:
      publishNotReadyAddresses: true
      selector: {app: holdfast, server: keys-2}
      ports: *ports
  - apiVersion: v1
    kind: Service
    metadata: {name: keys-3}
    spec:
      publishNotReadyAddresses: true
      selector: {app: holdfast, server: keys-3}
      ports: *ports

  # Endpoint for agents and commands, which connect again to reach another server. It includes
  # servers that are not ready, because a sealed server accepts escrows and must be reachable to be
  # unsealed. With the policy Local, the audit log has the caller's address instead of a node's.
  - apiVersion: v1
    kind: Service
    metadata: {name: holdfast}
    spec:
      type: LoadBalancer
      externalTrafficPolicy: Local
      publishNotReadyAddresses: true
      selector: {app: holdfast}
      ports: [{name: client, port: 7401}]

  # Endpoint for browsers. It includes only servers that can disclose keys.
  - apiVersion: v1
    kind: Service
    metadata: {name: holdfast-portal}
    spec:
      type: LoadBalancer
      externalTrafficPolicy: Local
      selector: {app: holdfast}
      ports: [{name: portal, port: 443, targetPort: 7404}]

  # maxUnavailable would not count a server whose StatefulSet has no pod.
  - apiVersion: policy/v1
    kind: PodDisruptionBudget
    metadata: {name: keys}
    spec:
      minAvailable: 2
      selector: {matchLabels: {app: holdfast}}
