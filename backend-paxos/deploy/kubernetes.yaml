# Three pods of your service, which are also a Paxos group. No volumes. See "Running it" in backend-paxos/README.md.
# Needs Kubernetes 1.31, for ordinals that start at 1.
#
# Traffic between the members is not encrypted, so the NetworkPolicy is all that keeps other pods from ending any
# leadership. If your network does not enforce it, mount certificates from a Secret and use paxos+tls://.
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
  # One at a time: when two of three restart, every leadership ends.
  maxUnavailable: 1
  selector:
    matchLabels: { app: billing }
---
# Not a Deployment: a StatefulSet never runs two pods under one name. Do not force-delete a pod whose host may be up.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: billing
spec:
  serviceName: billing
  replicas: 3
  ordinals: { start: 1 }
  # No pod is ready before a majority is up, so start them together. Upgrades still go one by one.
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
          # Two members on one host are lost together, and with them the majority.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: billing }
      containers:
        - name: billing
          # Your service. It connects to ELECTION_URL, and answers /ready with is_ready() of coordinator.backend::<Paxos>().
          image: registry.example.org/billing:1.0
          env:
            - name: NODE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
            # The host names are the same in every namespace, and pods reuse addresses: only `cluster` tells groups apart.
            # Stop all pods before you add or change it: a pod with another name never joins the running group.
            - name: NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
            - name: ELECTION_URL
              value: "paxos://billing-1.billing:7001,billing-2.billing:7001,billing-3.billing:7001?node=$(NODE)&cluster=billing-$(NAMESPACE)&listen=0.0.0.0:7001&plaintext=yes"
          ports:
            - { name: paxos, containerPort: 7001 }
            - { name: http, containerPort: 8080 }
          # An upgrade must not stop the next pod before this one has its seat again.
          readinessProbe:
            httpGet: { path: /ready, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
          # The default timings tolerate a CPU limit. Set none with shorter ones, such as profile=fast.
          resources:
            requests: { cpu: 250m, memory: 128Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
