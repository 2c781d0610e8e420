apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  type: LoadBalancer
  loadBalancerClass: redirector
  externalTrafficPolicy: Local
  ipFamilyPolicy: PreferDualStack
  selector:
    app: web
  ports:
    - { name: http, port: 80 }
    - { name: echo, port: 7, protocol: UDP }
