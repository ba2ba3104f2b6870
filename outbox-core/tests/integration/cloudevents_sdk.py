"""Reads our message with the official SDK, and prints what it has read and the messages of another producer.

The SDK has no NATS binding. Its HTTP binding has the same headers and the same encoding.
"""

import json
import sys

from cloudevents.core.bindings.http import HTTPMessage, from_http_event, to_binary_event, to_structured_event
from cloudevents.core.v1.event import CloudEvent

ours = from_http_event(HTTPMessage(json.loads(sys.argv[1]), sys.argv[2].encode()))
messages = []
for source, encode in [
    ("/crm", to_binary_event),
    ("/crm", to_structured_event),
    ("/binary", to_binary_event),
    ("/structured", to_structured_event),
]:
    attributes = {"id": "evt-1", "source": source, "type": "com.example.customer.created", "subject": "cust-42"}
    message = encode(CloudEvent(attributes | {"datacontenttype": "application/json"}, {"name": "Zoë"}))
    messages.append([message.headers, message.body.decode()])
print(json.dumps([[ours.get_type(), ours.get_subject(), ours.get_extension("tenantid"), ours.get_data()], messages]))
