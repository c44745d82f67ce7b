# Three pods of your service, which also form a Paxos group and need no volumes. See "Deployment" in
# backend-paxos/README.md. Requires Kubernetes 1.31, for StatefulSet ordinals that start at 1.
#
# Traffic between the members is not encrypted, so only the NetworkPolicy prevents other pods from ending
# leaderships. If your network does not enforce NetworkPolicies, mount certificates from a Secret and use
# paxos+tls://.
apiVersion: v1
kind: Service
metadata:
  name: billing
spec:
  # Headless, and published before pods are ready: members must find each other to become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: billing }
  ports:
    - { name: paxos, port: 7001, targetPort: paxos }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: billing
spec:
  podSelector:
    matchLabels: { app: billing }
  ingress:
    - ports: [{ port: paxos }]
      from:
        - podSelector:
            matchLabels: { app: billing }
    - ports: [{ port: http }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: billing
spec:
  # Evict only one pod at a time: if two of the three restart together, every leadership ends.
  maxUnavailable: 1
  selector:
    matchLabels: { app: billing }
---
# Use a StatefulSet and not a Deployment, because a StatefulSet never runs two pods with the same name. Do not
# force-delete a pod whose host may still be up.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: billing
spec:
  serviceName: billing
  replicas: 3
  ordinals: { start: 1 }
  # No pod is ready until a majority is up, so start the pods together. Upgrades still replace one pod at a
  # time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: billing }
  template:
    metadata:
      labels: { app: billing }
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          # If two members shared a host, losing that host would lose the majority.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: billing }
      containers:
        - name: billing
          # Your service. It connects to ELECTION_URL, and answers /ready by calling is_ready() on
          # coordinator.backend::<Paxos>().
          image: registry.example.org/billing:1.0
          env:
            - name: NODE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
            # Host names are the same in every namespace, and pods reuse IP addresses, so only `cluster`
            # distinguishes groups. Stop all pods before you add or change `cluster`: a pod with a different
            # cluster name never joins the running group.
            - name: NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
            - name: ELECTION_URL
              value: "paxos://billing-1.billing:7001,billing-2.billing:7001,billing-3.billing:7001?node=$(NODE)&cluster=billing-$(NAMESPACE)&listen=0.0.0.0:7001&plaintext=yes"
          ports:
            - { name: paxos, containerPort: 7001 }
            - { name: http, containerPort: 8080 }
          # A rolling upgrade must not stop the next pod until this pod is a voter again.
          readinessProbe:
            httpGet: { path: /ready, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
          # The default profile tolerates a CPU limit. Do not set a CPU limit with a faster profile, such as
          # profile=fast.
          resources:
            requests: { cpu: 250m, memory: 128Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
