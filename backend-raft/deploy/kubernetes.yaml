# A Raft group of three members. See "Deployment" in backend-raft/README.md.
#
#   kubectl create secret generic raft-tls --from-file=ca.pem --from-file=node-1.pem --from-file=node-1.key …
#   kubectl apply -f kubernetes.yaml
#
# Every pod can read all three members' keys, so an attacker who compromises one pod can impersonate every
# member. If that is not acceptable, run the members on separate hosts (raft-node.service).
apiVersion: v1
kind: Service
metadata:
  name: raft
  labels: { app: raft }
spec:
  # Headless, and published before pods are ready: members must find each other to become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: raft }
  ports:
    - { name: raft, port: 7001, targetPort: raft }
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: raft
data:
  # The member ids of the pods raft-0, raft-1 and so on. If a pod's volume is lost, use the next unused id.
  ids: "1 2 3"
  # The cluster's name, which is also the suffix of the names in its certificates.
  cluster: "election"
  # Use "wan" between regions. All members and clients need the same profile: put profile=wan in the URLs of your
  # clients first, then change it here and restart all pods.
  profile: "default"
  # `raft.sh run` starts this pod's member, and `raft.sh ready` is its readiness probe.
  # `raft.sh admin COMMAND …` runs `raft-node COMMAND URL …`, for example:
  #   kubectl exec raft-0 -- sh /etc/raft/raft.sh admin status
  raft.sh: |
    cd "${0%/*}"
    members=
    place=0
    for id in $(cat ids); do
      members="$members,$id@raft-$place.raft:7001"
      [ "$place" != "${HOSTNAME##*-}" ] || own=$id
      place=$((place + 1))
    done
    : "${own:?the ids list has no entry for $HOSTNAME}"
    tls="cluster=$(cat cluster)&ca=/tls/ca.pem&cert=/tls/node-$own.pem&key=/tls/node-$own.key"
    profile="profile=$(cat profile)"
    # Members 1 to 3 form the group. Members with higher ids join the existing group.
    join=
    [ "$own" -le 3 ] || join="&join=yes"
    case $1 in
      run)
        member="node=$own&data=/data/node-$own&listen=0.0.0.0:7001$join"
        exec raft-node run --metrics 0.0.0.0:9464 "rafts://${members#,}?$member&$profile&$tls" ;;
      ready)
        exec raft-node status --member "$own" "rafts://${members#,}?timeout=2s&$tls" ;;
      admin)
        command=$2
        shift 2
        exec raft-node "$command" "rafts://${members#,}?$tls" "$@" ;;
    esac
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raft
spec:
  # Evict only one pod at a time, because the group needs two of its three members.
  maxUnavailable: 1
  selector:
    matchLabels: { app: raft }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raft
spec:
  serviceName: raft
  replicas: 3
  # The group forms only when all members are up, so start the pods together. Upgrades still replace one pod
  # at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: raft }
  template:
    metadata:
      labels: { app: raft }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9464"
    spec:
      # On SIGTERM, the member transfers the Raft leadership before it stops.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          # If two members shared a host, losing that host would lose the majority.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: raft }
      containers:
        - name: raft-node
          # Your own image, with `raft-node` (built with `--features cli,prometheus`), `sh` and `cat`.
          image: registry.example.org/raft-node:0.1.0
          command: [/bin/sh, /etc/raft/raft.sh, run]
          env:
            - { name: RUST_LOG, value: "info,rustls=error" }
          ports:
            - { name: raft, containerPort: 7001 }
            - { name: metrics, containerPort: 9464 }
          # There is no liveness probe: a failed member exits by itself, and a slow member must not be killed.
          readinessProbe:
            exec: { command: [/bin/sh, /etc/raft/raft.sh, ready] }
            periodSeconds: 5
            timeoutSeconds: 5
          # The default profile tolerates a CPU limit. Do not set a CPU limit with a faster profile, such as
          # profile=fast.
          resources:
            requests: { cpu: 250m, memory: 128Mi }
            # The state can reach 256 MiB (see "Limits" in the README), and needs three times that during a
            # snapshot.
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tls, mountPath: /tls, readOnly: true }
            - { name: script, mountPath: /etc/raft, readOnly: true }
      volumes:
        - name: tls
          secret: { secretName: raft-tls, defaultMode: 0440 }
        - name: script
          configMap: { name: raft }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 2Gi }
