#!/bin/sh
# Starts the broker with the users of all services: each service's deploy/nats.conf is one of /etc/users.
#
# A request to the JetStream API is a publish, and its reply arrives in the requester's inbox. So each user has
# an inbox prefix of its own, and no user may subscribe to another user's replies and messages.
{
  cat /etc/broker/broker.conf
  echo 'authorization { users: ['
  cat /etc/broker/operator.conf /etc/users/*.conf
  echo '] }'
} >/tmp/nats.conf
exec nats-server --config /tmp/nats.conf
