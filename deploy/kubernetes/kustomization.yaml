# Apply with: kubectl apply -k deploy/kubernetes
# Then enroll the nodes as described in deploy/docs/operate/containers.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: agent-consensus
resources:
  - namespace.yaml
  - service.yaml
  - statefulset.yaml
  - disruption.yaml
  - network.yaml
images:
  - name: agent-consensus
    newTag: "0.1.0"
