# Scales the Deployment `order-service` by the depth of the queue `orders`. See "Kubernetes" in the
# guide.
# This file has not been run with KEDA.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: mq-monitor
spec:
  # A user in the group `monitors`.
  secretTargetRef:
    - { parameter: username, name: mq-monitor, key: username }
    - { parameter: password, name: mq-monitor, key: password }
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: order-service
spec:
  scaleTargetRef: { name: order-service }
  maxReplicaCount: 10
  triggers:
    - type: activemq
      authenticationRef: { name: mq-monitor }
      metadata:
        managementEndpoint: mq.default.svc:8161
        brokerName: local # `broker.name`
        destinationName: orders
        targetQueueSize: "100"
