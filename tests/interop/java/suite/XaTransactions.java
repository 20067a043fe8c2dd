package suite;

import static suite.TestContext.assertDeliveryCount;
import static suite.TestContext.assertEquals;
import static suite.TestContext.assertThrows;
import static suite.TestContext.assertTrue;
import static suite.TestContext.expectTexts;
import static suite.TestContext.receiveNext;

import jakarta.jms.JMSException;
import jakarta.jms.MessageConsumer;
import jakarta.jms.XAConnection;
import jakarta.jms.XASession;
import java.util.List;
import java.util.UUID;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;
import org.apache.activemq.ActiveMQXAConnectionFactory;
import org.apache.activemq.command.ActiveMQQueue;
import org.apache.activemq.command.XATransactionId;

/** Tests that call the client's {@code XAResource} as a transaction manager would. */
final class XaTransactions {
    private XaTransactions() {}

    static void addTo(Suite suite) {
        suite.add("xa_suspend_and_resume", XaTransactions::suspend);
        suite.add("xa_join_from_another_connection", XaTransactions::join);
        suite.add("xa_recover_after_disconnect", XaTransactions::recover);
        suite.add("xa_error_codes", XaTransactions::errorCodes);
    }

    static Xid newXid() {
        XATransactionId xid = new XATransactionId();
        xid.setFormatId(1);
        xid.setGlobalTransactionId(UUID.randomUUID().toString().getBytes());
        xid.setBranchQualifier(new byte[] {1});
        return xid;
    }

    private static XAConnection connect(TestContext context) throws JMSException {
        ActiveMQXAConnectionFactory factory = new ActiveMQXAConnectionFactory(context.broker.url);
        factory.getRedeliveryPolicy().setInitialRedeliveryDelay(0);
        XAConnection connection = context.track(factory.createXAConnection());
        connection.start();
        return connection;
    }

    private static void send(XASession session, Xid xid, int startFlag, int endFlag, String queue, String text)
            throws Exception {
        session.getXAResource().start(xid, startFlag);
        session.createProducer(session.createQueue(queue)).send(session.createTextMessage(text));
        session.getXAResource().end(xid, endFlag);
    }

    private static void suspend(TestContext context) throws Exception {
        XASession session = connect(context).createXASession();
        Xid outer = newXid();
        Xid inner = newXid();
        send(session, outer, XAResource.TMNOFLAGS, XAResource.TMSUSPEND, context.name(), "before");
        send(session, inner, XAResource.TMNOFLAGS, XAResource.TMFAIL, context.name(), "discarded");
        session.getXAResource().rollback(inner);
        send(session, outer, XAResource.TMRESUME, XAResource.TMSUCCESS, context.name(), "after");
        session.getXAResource().commit(outer, true);
        expectTexts(context.session().createConsumer(new ActiveMQQueue(context.name())), "before", "after");
    }

    /** The consumer's connection joins each branch, but the other connection completes it. */
    private static void join(TestContext context) throws Exception {
        context.send(context.name(), "one", "two");
        XASession sender = connect(context).createXASession();
        XAConnection joining = connect(context);
        XASession receiver = joining.createXASession();
        assertTrue(sender.getXAResource().isSameRM(receiver.getXAResource()), "the resource managers differ");
        MessageConsumer consumer = receiver.createConsumer(receiver.createQueue(context.name()));
        for (int attempt = 1; attempt <= 2; attempt++) {
            Xid xid = newXid();
            send(sender, xid, XAResource.TMNOFLAGS, XAResource.TMSUCCESS, context.name("out"), "attempt " + attempt);
            receiver.getXAResource().start(xid, XAResource.TMJOIN);
            assertDeliveryCount(receiveNext(consumer), attempt);
            receiver.getXAResource().end(xid, XAResource.TMSUCCESS);
            if (attempt == 1) {
                sender.getXAResource().rollback(xid);
            } else {
                assertEquals(XAResource.XA_OK, sender.getXAResource().prepare(xid), "the vote");
                sender.getXAResource().commit(xid, false);
            }
        }
        joining.close();
        expectTexts(context.session().createConsumer(new ActiveMQQueue(context.name("out"))), "attempt 2");
        expectTexts(context.session().createConsumer(new ActiveMQQueue(context.name())), "two");
    }

    private static void recover(TestContext context) throws Exception {
        XAConnection connection = connect(context);
        XASession session = connection.createXASession();
        Xid unprepared = newXid();
        Xid prepared = newXid();
        send(session, unprepared, XAResource.TMNOFLAGS, XAResource.TMSUCCESS, context.name(), "unprepared");
        send(session, prepared, XAResource.TMNOFLAGS, XAResource.TMSUCCESS, context.name(), "prepared");
        session.getXAResource().prepare(prepared);
        connection.close();
        XAResource resource = connect(context).createXASession().getXAResource();
        assertEquals(List.of(prepared), List.of(resource.recover(XAResource.TMSTARTRSCAN)), "the prepared branches");
        assertCode(XAException.XAER_NOTA, () -> resource.commit(unprepared, true));
        resource.commit(prepared, false);
        expectTexts(context.session().createConsumer(new ActiveMQQueue(context.name())), "prepared");
        assertNoneInDoubt(context);
    }

    private static void errorCodes(TestContext context) throws Exception {
        XAResource resource = connect(context).createXASession().getXAResource();
        Xid xid = newXid();
        assertCode(XAException.XAER_NOTA, () -> resource.commit(xid, false));
        assertCode(XAException.XAER_NOTA, () -> resource.rollback(xid));
        assertCode(XAException.XAER_NOTA, () -> resource.forget(xid));
        resource.start(xid, XAResource.TMNOFLAGS);
        resource.end(xid, XAResource.TMSUCCESS);
        assertEquals(XAResource.XA_RDONLY, resource.prepare(xid), "the vote of an empty branch");
        Xid unprepared = newXid();
        resource.start(unprepared, XAResource.TMNOFLAGS);
        resource.end(unprepared, XAResource.TMSUCCESS);
        assertCode(XAException.XAER_PROTO, () -> resource.commit(unprepared, false));
    }

    static void assertNoneInDoubt(TestContext context) throws Exception {
        XAResource resource = connect(context).createXASession().getXAResource();
        assertEquals(0, resource.recover(XAResource.TMSTARTRSCAN).length, "the number of prepared branches");
    }

    private static void assertCode(int code, TestContext.Call call) {
        assertEquals(code, assertThrows(XAException.class, "the XA request", call).errorCode, "the XA error code");
    }
}
