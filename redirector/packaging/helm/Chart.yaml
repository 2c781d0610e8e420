apiVersion: v2
name: redirector
description: Serves Services of type LoadBalancer through the Redirector agents on the hosts
version: 0.1.0
appVersion: 0.1.0
