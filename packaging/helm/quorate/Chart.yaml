apiVersion: v2
name: quorate
description: A highly available PostgreSQL cluster, managed by Quorate
type: application
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.25.0-0"
keywords: [postgresql, high-availability, patroni]
