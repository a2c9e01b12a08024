;// The message table from which Event Viewer takes the text of each event id. The agent supplies
;// the whole text (src/agent/platform/windows/events.rs).

MessageId=1
Language=English
%1
.

MessageId=2
Language=English
%1
.

MessageId=3
Language=English
%1
.

MessageId=4
Language=English
%1
.

MessageId=9
Language=English
%1
.

MessageId=18
Language=English
%1
.

MessageId=19
Language=English
%1
.

MessageId=29
Language=English
%1
.

MessageId=30
Language=English
%1
.

MessageId=100
Language=English
%1
.

MessageId=101
Language=English
%1
.

MessageId=102
Language=English
%1
.

MessageId=103
Language=English
%1
.
