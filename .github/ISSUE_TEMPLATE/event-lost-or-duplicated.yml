name: An event was lost, duplicated or out of order
description: A guarantee in README did not hold.
body:
  - type: textarea
    attributes:
      label: What did you see, and what did you expect?
    validations: { required: true }
  - type: textarea
    attributes:
      label: The output of `outboxctl status` and `outboxctl audit`
      render: text
  - type: textarea
    attributes:
      label: The output of `outboxctl show` for one such event
      description: It shows the event's timeline in both services. Remove what is confidential from the payload.
      render: text
  - type: textarea
    attributes:
      label: What had happened to the database, the broker or the services shortly before?
  - type: input
    attributes:
      label: The seed, if `cargo dev chaos` shows it
