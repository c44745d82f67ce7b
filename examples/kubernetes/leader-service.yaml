# A Service that selects the leader. Apply this file in addition to controller.yaml, and change the
# Deployment's URL to `kubernetes://?label=yes`.

apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: controller-label
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: controller-label
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: controller-label
subjects:
  - kind: ServiceAccount
    name: controller
---
# Routes to the leader, by the label that `label=yes` puts on its Pod.
apiVersion: v1
kind: Service
metadata:
  name: controller-leader
spec:
  selector:
    app: controller
    leader.election/controller: "true"
  ports:
    - port: 80
      targetPort: http
